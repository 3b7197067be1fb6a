-- Called by: Listener::try_lock, when all routes are idle. $1 the OID of `events`. Never waits.
-- Returns whether the doorbell lock was acquired and, if not, whether another relay holds it in exclusive mode. The
-- subquery on pg_locks depends on the result of the attempt, so it runs afterwards.
-- Index: none; reads the lock table.
-- Locks: the doorbell lock, exclusive and session-level, if it is free.
SELECT tried.got,
       EXISTS (SELECT FROM pg_locks
                WHERE NOT tried.got
                  AND locktype = 'advisory' AND objsubid = 2 AND granted AND mode = 'ExclusiveLock'
                  AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
                  AND classid = 1869968482 AND objid::bigint = $1::bigint) AS held
  FROM (SELECT pg_try_advisory_lock(1869968482, $1::bigint::oid::integer) AS got OFFSET 0) AS tried
