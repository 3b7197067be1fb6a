-- Called by: queues::activated_at. Returns when the active routes took over, in microseconds.
-- Index: none (one row). Locks: AccessShareLock.
SELECT (extract(epoch FROM changed_at) * 1000000)::bigint FROM {schema}.config_in_force
