-- Called by: scheduled::cancel, after operator_lock.sql. Locks the selected scheduled events and returns their stored
-- sizes. If a relay is promoting one of them, the statement waits for it and omits that event.
-- $1 to $18 as in scheduled_list.sql.
-- Index: scheduled_pkey from $1 on, or scheduled_event_id. Locks: the selected rows, FOR UPDATE, in ID order.
SELECT s.id, s.event_id,
       coalesce(pg_column_size(s.payload), 0)::bigint + coalesce(pg_column_size(s.payload_bytes), 0)
       + coalesce(pg_column_size(s.headers), 0)
  FROM {schema}.scheduled AS s
 WHERE s.id > $1
   AND ($3::uuid[] IS NULL OR s.event_id = ANY ($3::uuid[]))
   AND ($4::text IS NULL OR s.aggregate_type = $4)
   AND ($5::text IS NULL OR s.aggregate_id = $5)
   AND ($6::text IS NULL OR s.event_type = $6)
   AND $7::text IS NULL AND $10::text IS NULL AND $11::text IS NULL
   AND ($12::text IS NULL OR right(s.event_id::text, length($12)) = $12)
   AND {in_route}
   AND ($8::bigint IS NULL OR s.created_at >= timestamptz 'epoch' + $8 * interval '1 microsecond')
   AND ($9::bigint IS NULL OR s.created_at < timestamptz 'epoch' + $9 * interval '1 microsecond')
 ORDER BY s.id
 LIMIT $2
   FOR UPDATE
