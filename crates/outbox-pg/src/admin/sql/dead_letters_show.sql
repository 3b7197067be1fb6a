-- Called by: dead_letters::show. Returns the dead letters with event ID $1, including their payloads, newest first.
-- Index: dead_letters_event_id. Locks: AccessShareLock.
SELECT d.id, d.event_id, d.aggregate_type, d.aggregate_id, d.event_type, greatest(d.attempts, 0) AS attempts,
       d.reason_kind, d.reason,
       CASE WHEN isfinite(d.died_at)
            THEN greatest((extract(epoch FROM clock_timestamp() - d.died_at) * 1000000)::bigint, 0) ELSE 0 END AS since,
       d.headers::text, d.payload::text, d.payload_bytes, d.content_type,
       CASE WHEN isfinite(d.created_at) THEN (extract(epoch FROM d.created_at) * 1000000)::bigint ELSE 0 END AS created
  FROM {schema}.dead_letters AS d
 WHERE d.event_id = $1
 ORDER BY d.died_at DESC
 LIMIT 100
