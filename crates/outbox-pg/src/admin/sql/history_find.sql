-- Called by: history::find. $1 after (exclusive), $2 most rows, $3 event ids, $4 aggregate type, $5 aggregate id, $6 event type,
-- $7 kind, which no published event has, $8 since and $9 before in microseconds; what is null selects all. Where each event
-- is, in its old order, and the bytes of its body as they are stored; rows with the id of the last one come too.
-- $10 is the exact error text.
-- Index: none, a sort of what is found. Partitions outside $8 and $9 are not read. Locks: AccessShareLock.
SELECT h.id, h.event_id, h.ctid::text,
       coalesce(pg_column_size(h.payload), 0)::bigint + coalesce(pg_column_size(h.payload_bytes), 0)
       + coalesce(pg_column_size(h.headers), 0)
  FROM {schema}.history AS h
 WHERE h.id > $1
   AND ($3::uuid[] IS NULL OR h.event_id = ANY ($3::uuid[]))
   AND ($4::text IS NULL OR h.aggregate_type = $4)
   AND ($5::text IS NULL OR h.aggregate_id = $5)
   AND ($6::text IS NULL OR h.event_type = $6)
   AND $7::text IS NULL AND $10::text IS NULL
   AND ($8::bigint IS NULL OR h.published_at >= timestamptz 'epoch' + $8 * interval '1 microsecond')
   AND ($9::bigint IS NULL OR h.published_at < timestamptz 'epoch' + $9 * interval '1 microsecond')
 ORDER BY h.id
 FETCH FIRST ($2::bigint) ROWS WITH TIES
