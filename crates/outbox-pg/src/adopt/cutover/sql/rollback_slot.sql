-- Called by: Cutover::new, before rollback.sql, for OldRelay::Slot. Puts the logged table back.
-- Index: none. Locks: AccessExclusiveLock on both tables.

LOCK TABLE {table};
DROP FUNCTION {cutover}.new_table(), {cutover}.column_texts({table});
DROP TABLE {table};
ALTER TABLE {before} RENAME TO {table_name};
