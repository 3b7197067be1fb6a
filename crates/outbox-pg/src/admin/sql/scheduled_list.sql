-- Called by: scheduled::list. Lists scheduled events without their payloads. The due time is clamped, because
-- PostgreSQL's latest timestamps overflow a bigint of microseconds since the Unix epoch.
-- $1 start ID (exclusive), $2 maximum rows, $3 to $18 as in matches.sql and in_route.sql,
-- $19 the exclusive latest due time in microseconds, or NULL.
-- Index: scheduled_pkey from $1 on, or scheduled_event_id. Locks: AccessShareLock.
SELECT s.id, s.event_id, s.aggregate_type, s.aggregate_id, s.event_type,
       least(extract(epoch FROM s.due_at) * 1000000, 9223372036854775807)::bigint AS due_at
  FROM {schema}.scheduled AS s
 WHERE s.id > $1
   AND {scheduled_matches}
   AND {in_route}
   AND ($19::bigint IS NULL OR s.due_at < timestamptz 'epoch' + $19 * interval '1 microsecond')
 ORDER BY s.id
 LIMIT $2
