-- Called by: dead_letters::redrive, and dead_letters::discard when it filters by error text or pattern, event ID suffix
-- or route. Locks the selected dead letters and returns their stored sizes.
-- $1 to $18 as in dead_letters_list.sql.
-- Index: dead_letters_pkey from $1 on, or dead_letters_event_id. Locks: the selected rows, FOR UPDATE, in ID order.
SELECT d.id, d.event_id,
       coalesce(pg_column_size(d.payload), 0)::bigint + coalesce(pg_column_size(d.payload_bytes), 0)
       + coalesce(pg_column_size(d.headers), 0)
  FROM {schema}.dead_letters AS d
 WHERE d.id > $1
   AND ($3::uuid[] IS NULL OR d.event_id = ANY ($3::uuid[]))
   AND ($4::text IS NULL OR d.aggregate_type = $4)
   AND ($5::text IS NULL OR d.aggregate_id = $5)
   AND ($6::text IS NULL OR d.event_type = $6)
   AND ($7::text IS NULL OR d.reason_kind = $7)
   AND ($8::bigint IS NULL OR d.died_at >= timestamptz 'epoch' + $8 * interval '1 microsecond')
   AND ($9::bigint IS NULL OR d.died_at < timestamptz 'epoch' + $9 * interval '1 microsecond')
   AND ($10::text IS NULL OR d.reason = $10)
   AND ($11::text IS NULL OR d.reason ~ $11)
   AND ($12::text IS NULL OR right(d.event_id::text, length($12)) = $12)
   AND {in_route}
 ORDER BY d.id
 FETCH FIRST ($2::bigint) ROWS WITH TIES
   FOR UPDATE
