-- Called by: queues::backfill_end. Returns the time in microseconds. $1 the lease in seconds.
-- Index: none (one row). Locks: AccessShareLock.
SELECT (extract(epoch FROM least(changed_at + make_interval(secs => $1), now())) * 1000000)::bigint
  FROM {schema}.config_in_force
