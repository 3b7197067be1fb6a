-- Called by: LockMonitor::terminate. Ends the session of server process $1, which has the same role, if it still runs
-- transaction $2. Returns whether it did.
-- Index: none. Locks: none.
SELECT count(pg_terminate_backend(pid)) > 0
  FROM pg_locks
 WHERE pid = $1 AND transactionid::text = $2 AND mode = 'ExclusiveLock' AND granted
