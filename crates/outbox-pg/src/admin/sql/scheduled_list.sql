-- Called by: scheduled::list. $1 after (exclusive), $2 most rows, $3 event ids, $4 aggregate type, $5 aggregate id, $6 event
-- type, $7 kind, which none has, $8 written since and $9 before in microseconds; what is null selects all. No bodies.
-- The last times that PostgreSQL knows have more microseconds since 1970 than a bigint holds.
-- $10 is the exact error text.
-- Index: scheduled_pkey from $1 on, or scheduled_event_id. Locks: AccessShareLock.
SELECT s.id, s.event_id, s.aggregate_type, s.aggregate_id, s.event_type,
       least(extract(epoch FROM s.due_at) * 1000000, 9223372036854775807)::bigint
  FROM {schema}.scheduled AS s
 WHERE s.id > $1
   AND ($3::uuid[] IS NULL OR s.event_id = ANY ($3::uuid[]))
   AND ($4::text IS NULL OR s.aggregate_type = $4)
   AND ($5::text IS NULL OR s.aggregate_id = $5)
   AND ($6::text IS NULL OR s.event_type = $6)
   AND $7::text IS NULL AND $10::text IS NULL
   AND ($8::bigint IS NULL OR s.created_at >= timestamptz 'epoch' + $8 * interval '1 microsecond')
   AND ($9::bigint IS NULL OR s.created_at < timestamptz 'epoch' + $9 * interval '1 microsecond')
 ORDER BY s.id
 LIMIT $2
