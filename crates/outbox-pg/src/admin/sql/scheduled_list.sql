-- Called by: scheduled::list. Lists scheduled events without their payloads. The due time is clamped, because
-- PostgreSQL's latest timestamps overflow a bigint of microseconds since the Unix epoch.
-- $1 start ID (exclusive), $2 maximum rows, $3 event IDs, $4 aggregate type, $5 aggregate ID, $6 event type, $8 created
-- since and $9 created before in microseconds. A NULL filter matches everything. Scheduled events have no error, so
-- nothing matches if $7 (error kind) or $10 (error text) is set.
-- $11 regular expression for the error, $12 event ID suffix, $13 to $18 the route filter (see in_route.sql).
-- Index: scheduled_pkey from $1 on, or scheduled_event_id. Locks: AccessShareLock.
SELECT s.id, s.event_id, s.aggregate_type, s.aggregate_id, s.event_type,
       least(extract(epoch FROM s.due_at) * 1000000, 9223372036854775807)::bigint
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
