-- Called by: history::find. Returns the ctid and stored size of published events, in the order of their first delivery.
-- WITH TIES includes all rows that share the last first ID.
-- $1 first ID (exclusive), $2 maximum rows, $3 event IDs, $4 aggregate type, $5 aggregate ID, $6 event type, $8 since
-- and $9 before in microseconds. A NULL filter matches everything. Published events have no error, so nothing matches
-- if $7 (error kind) or $10 (error text) is set.
-- $11 regular expression for the error, $12 event ID suffix, $13 to $18 the route filter (see in_route.sql).
-- Index: none; the matches are sorted. Partitions outside $8 and $9 are pruned. Locks: AccessShareLock.
SELECT coalesce(r.first_id, h.id) AS first_id, h.id, h.event_id, h.ctid::text,
       coalesce(pg_column_size(h.payload), 0)::bigint + coalesce(pg_column_size(h.payload_bytes), 0)
       + coalesce(pg_column_size(h.headers), 0)
  FROM {schema}.history AS h
  LEFT JOIN {schema}.replay_order AS r ON r.event_id = h.event_id AND r.created_at = h.created_at
 WHERE coalesce(r.first_id, h.id) > $1
   AND ($3::uuid[] IS NULL OR h.event_id = ANY ($3::uuid[]))
   AND ($4::text IS NULL OR h.aggregate_type = $4)
   AND ($5::text IS NULL OR h.aggregate_id = $5)
   AND ($6::text IS NULL OR h.event_type = $6)
   AND $7::text IS NULL AND $10::text IS NULL AND $11::text IS NULL
   AND ($12::text IS NULL OR right(h.event_id::text, length($12)) = $12)
   AND {in_route}
   AND ($8::bigint IS NULL OR h.published_at >= timestamptz 'epoch' + $8 * interval '1 microsecond')
   AND ($9::bigint IS NULL OR h.published_at < timestamptz 'epoch' + $9 * interval '1 microsecond')
 ORDER BY first_id
 FETCH FIRST ($2::bigint) ROWS WITH TIES
