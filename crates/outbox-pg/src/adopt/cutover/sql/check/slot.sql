-- Called by: Cutover::new, for OldRelay::Slot, once the table is locked. Checks that the replacement lacks nothing.
-- Index: none. Locks: none.

-- ==== Checks: the slot and the replaced table ====

DO $$
BEGIN
  IF NOT EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = old_slot() AND database = current_database()) THEN
    RAISE 'logical replication slot "%" does not exist in this database', old_slot();
  ELSIF EXISTS (SELECT FROM pg_trigger WHERE tgrelid = old_table() AND NOT tgisinternal)
        OR (SELECT relrowsecurity FROM pg_class WHERE oid = old_table()) THEN
    RAISE '% has triggers or row security; replace this check with statements that recreate them', new_table();
  ELSIF EXISTS (SELECT FROM pg_constraint WHERE confrelid = old_table()) THEN
    RAISE 'a foreign key refers to %, so the table cannot be replaced', new_table();
  END IF;
END $$;
