-- Called by: LockMonitor::until_blocked. Returns whether server process $1 has waited 100 ms for a lock.
-- Index: none. Locks: none.
SELECT EXISTS (SELECT FROM pg_locks WHERE pid = $1 AND NOT granted AND waitstart < clock_timestamp() - interval '100 ms')
