-- Called by: Listener::has_notify_contention, after some notifications while the commit rate seems low.
-- Returns whether a commit is waiting for the server-wide NOTIFY lock. A notifying commit holds that lock until it has
-- been flushed to disk and confirmed by synchronous standbys.
-- Index: none; reads the lock table. Locks: none.
SELECT EXISTS (SELECT FROM pg_locks
                WHERE locktype = 'object' AND NOT granted AND database = 0
                  AND classid = 'pg_database'::regclass AND objid = 0)
