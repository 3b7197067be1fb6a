-- Called by: check::is_same_database, on the other connection. Returns whether the advisory lock with key $1, taken by
-- check_mark.sql, is held in this database. Advisory locks are local to a database.
-- Index: none. Locks: none.
SELECT EXISTS (SELECT FROM pg_locks AS l JOIN pg_database AS d ON d.oid = l.database
                WHERE d.datname = current_database() AND l.locktype = 'advisory' AND l.objsubid = 1 AND l.granted
                  AND (l.classid::bigint << 32) | l.objid::bigint = $1)
