-- Called by: status::overdue. Returns for how many microseconds the first scheduled event has been due, or 0. An event
-- that was scheduled for the past is due from its creation.
-- Index: scheduled_due_at. Locks: AccessShareLock.
SELECT coalesce((SELECT (extract(epoch FROM now() - greatest(due_at, created_at)) * 1000000)::bigint
                   FROM (SELECT due_at, created_at FROM {schema}.scheduled ORDER BY due_at LIMIT 1) AS first
                  WHERE due_at <= now() AND isfinite(created_at)), 0)
