-- Called by: retries::list. Lists events that are waiting for a retry, with the microseconds until it is due, or NULL
-- if it is postponed indefinitely.
-- $1 to $18 and OFFSET 0 as in blocked_list.sql.
-- Index: retries_pkey from $1 on, events_pkey. Locks: AccessShareLock.
SELECT r.id, r.event_id, r.aggregate_type, r.aggregate_id, e.event_type, r.attempts, r.crashes,
       coalesce(r.last_error_kind, '') AS kind, coalesce(r.last_error, '') AS error,
       CASE WHEN isfinite(r.next_attempt_at)
            THEN greatest((extract(epoch FROM r.next_attempt_at - clock_timestamp()) * 1000000)::bigint, 0)
            WHEN r.next_attempt_at < clock_timestamp() THEN 0 END AS due_in
  FROM {schema}.retries AS r
 CROSS JOIN LATERAL (SELECT event_type FROM {schema}.events
                      WHERE id = r.id AND event_id = r.event_id AND {in_route} OFFSET 0) AS e
 WHERE NOT r.blocked AND r.id > $1
   AND {retry_matches}
 ORDER BY r.id
 LIMIT $2
