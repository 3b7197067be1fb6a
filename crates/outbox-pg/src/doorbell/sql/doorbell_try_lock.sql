-- Called by: Doorbell, when its routes have found nothing. $1 number of the table events. Never waits. Whether the key is ours
-- now, and if not, whether a relay holds it: producers do in shared mode. The holders are looked for after the try, since the
-- look depends on what came of it.
-- Index: none (the lock table in memory).
-- Locks: the advisory key of the session, exclusively, if it can be had.
SELECT tried.got,
       EXISTS (SELECT FROM pg_locks
                WHERE NOT tried.got
                  AND locktype = 'advisory' AND objsubid = 2 AND granted AND mode = 'ExclusiveLock'
                  AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
                  AND classid = 1869968482 AND objid::bigint = $1::bigint) AS held
  FROM (SELECT pg_try_advisory_lock(1869968482, $1::bigint::oid::integer) AS got OFFSET 0) AS tried
