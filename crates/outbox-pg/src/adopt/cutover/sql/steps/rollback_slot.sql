-- Called by: Cutover::new, before rollback.sql, for OldRelay::Slot. Puts the logged table back.
-- Only release 0.1.2 installed column_texts.
-- Index: none. Locks: AccessExclusiveLock on both tables.

LOCK TABLE {table};
SET LOCAL client_min_messages = warning;
DROP FUNCTION IF EXISTS {cutover}.new_table(), {cutover}.column_texts({table});
DROP TABLE {table};
ALTER TABLE {renamed_table} RENAME TO {table_name};
