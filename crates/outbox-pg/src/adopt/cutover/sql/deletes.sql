-- Called by: Cutover::new, for OldRelay::Deletes. The trigger deletes each row that it forwards.
-- Index: none; rows are found by ctid. Locks: ShareRowExclusiveLock on the table.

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
  END LOOP;
END $$;

CREATE FUNCTION {cutover}.delete_row(part oid, place tid) RETURNS void SET enable_seqscan = off
BEGIN ATOMIC
  DELETE FROM {table} AS t WHERE t.tableoid = $1 AND t.ctid = $2;
END;

CREATE FUNCTION {cutover}.on_insert() RETURNS trigger LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, {cutover}, pg_temp AS $$
BEGIN
  IF is_selected(NEW) THEN
    PERFORM forward(cells(NEW));
    PERFORM delete_row(TG_RELID, NEW.ctid);
  END IF;
  RETURN NULL;
END $$;

CREATE FUNCTION {cutover}.drain(OUT drained boolean, OUT waiting bigint)
BEGIN ATOMIC
  SELECT count(*) = 0, count(*) FROM {table} AS t WHERE {cutover}.is_selected(t.*);
END;
