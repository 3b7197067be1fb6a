-- Called by: Recorder::record. Ends the savepoint of cleanup_record_begin.sql, and restores the setting of begin.sql.
-- Index: none. Locks: none.
SET LOCAL lock_timeout = 0;
RELEASE SAVEPOINT record
