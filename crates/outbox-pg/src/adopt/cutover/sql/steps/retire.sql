-- Called by: Cutover::new, as a part of cleanup.sql.
-- Index: none. Locks: AccessExclusiveLock on the table.

-- A forgotten writer fails instead of losing its events.
ALTER TABLE {table} ADD CONSTRAINT replaced_by_outbox_events CHECK (false) NOT VALID;
