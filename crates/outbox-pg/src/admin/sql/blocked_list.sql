-- Called by: blocked::list. Lists blocked events with their attempts and last error, and the microseconds until the
-- next attempt of one that has only used up its attempts.
-- $1 start ID (exclusive), $2 maximum rows, $3 to $18 as in matches.sql and in_route.sql.
-- Index: retries_pkey from $1 on. Locks: AccessShareLock.
SELECT r.id, r.event_id, r.aggregate_type, r.aggregate_id, e.event_type, r.attempts, r.crashes,
       coalesce(r.last_error_kind, '') AS kind, coalesce(r.last_error, '') AS error,
       CASE WHEN isfinite(r.updated_at)
            THEN greatest((extract(epoch FROM clock_timestamp() - r.updated_at) * 1000000)::bigint, 0)
            ELSE 0 END AS since,
       CASE WHEN r.last_error_kind IN ('failed', 'unconfirmed') AND isfinite(r.next_attempt_at)
            THEN greatest((extract(epoch FROM r.next_attempt_at - clock_timestamp()) * 1000000)::bigint, 0)
            END AS due_in
  FROM {schema}.retries AS r JOIN {schema}.events AS e ON e.id = r.id AND e.event_id = r.event_id
 WHERE r.blocked AND r.id > $1
   AND {retry_matches}
   AND ($13::text[] IS NULL OR EXISTS (SELECT FROM {schema}.events AS typed WHERE typed.id = r.id AND {in_route}))
 ORDER BY r.id
 LIMIT $2
