-- Called by: Doorbell, at some of the rings where commits seem rare. Whether a commit waits for another one that notifies: until
-- such a one has taken effect, on disk and at synchronous standbys, it holds this lock on all databases together.
-- Index: none (the lock table in memory). Locks: none.
SELECT EXISTS (SELECT FROM pg_locks
                WHERE locktype = 'object' AND NOT granted AND database = 0
                  AND classid = 'pg_database'::regclass AND objid = 0)
