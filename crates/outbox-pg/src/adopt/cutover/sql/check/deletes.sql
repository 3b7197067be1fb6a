-- Called by: Cutover::new, for OldRelay::Deletes. Tests that rows can be deleted.
-- Index: none. Locks: ShareRowExclusiveLock on the table.

-- ==== Checks: deleting rows ====

LOCK TABLE {table} IN SHARE ROW EXCLUSIVE MODE;

-- Checks that deleting a row cannot fail a service's INSERT or have side effects.
DO $$
DECLARE
  part regclass;
BEGIN
  FOR part IN SELECT old_table() UNION SELECT relid FROM pg_partition_tree(old_table()) LOOP
    IF EXISTS (SELECT FROM pg_trigger WHERE tgrelid = part AND tgtype & 8 <> 0)
       OR EXISTS (SELECT FROM pg_rewrite WHERE ev_class = part AND ev_type = '4') THEN
      RAISE '% has a trigger or rule on DELETE, or a foreign key refers to it', part;
    END IF;
    EXECUTE format('DELETE FROM %s WHERE false', part); -- tests the privilege and the replica identity
    EXECUTE format('SELECT latest(tableoid, ctid) FROM %s LIMIT 1', part);
  END LOOP;
END $$;
