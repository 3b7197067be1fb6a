-- Called by: Cutover::new, for OldRelay::Slot. Completes the new table and installs its trigger.
-- Index: none. Locks: AccessExclusiveLock on the table.

-- ==== Installation: privileges and the trigger ====

-- Replaces the default privileges by those of the old table, and keeps using the old identity sequences.
DO $$
DECLARE
  statement text;
BEGIN
  FOR statement IN
    SELECT DISTINCT format('REVOKE ALL ON %s FROM %s', new_table(), role_name(grantee))
      FROM pg_class, aclexplode(relacl) WHERE oid = new_table() AND grantee <> relowner
  LOOP
    EXECUTE statement;
  END LOOP;
  FOR statement IN
    WITH acls (columns, acl) AS (
      SELECT '', coalesce(relacl, acldefault('r', relowner)) FROM pg_class WHERE oid = old_table()
      UNION ALL
      SELECT format('(%I)', attname), attacl FROM pg_attribute WHERE attrelid = old_table() AND NOT attisdropped
    ), grants (privilege, columns, grantee, option) AS (
      SELECT privilege_type, columns, role_name(grantee), CASE WHEN is_grantable THEN 'WITH GRANT OPTION' END
        FROM acls, aclexplode(acl)
    ), identities (col, seq) AS (
      SELECT attname, pg_get_serial_sequence(old_table()::text, attname)
        FROM pg_attribute WHERE attrelid = old_table() AND attidentity <> '' AND NOT attisdropped
    )
    SELECT format('GRANT %s %s ON %s TO %s %s', privilege, columns, new_table(), grantee, option) FROM grants
    UNION ALL
    SELECT format('ALTER TABLE %s ALTER %I SET DEFAULT nextval(%L)', new_table(), col, seq) FROM identities
    UNION ALL
    SELECT format('GRANT USAGE ON SEQUENCE %s TO %s', seq, grantee) FROM identities, grants WHERE privilege = 'INSERT'
  LOOP
    EXECUTE statement;
  END LOOP;
END $$;

-- The table is locked, so every transaction that wrote to it has committed before this position.
CREATE TABLE {cutover}.cutover_position AS SELECT pg_current_wal_insert_lsn() AS lsn;

CREATE FUNCTION {cutover}.drain(OUT drained boolean)
BEGIN ATOMIC
  SELECT {cutover}.resume_if(EXISTS (SELECT FROM pg_replication_slots, {cutover}.cutover_position
                                      WHERE slot_name = {cutover}.old_slot() AND confirmed_flush_lsn >= lsn));
END;

-- Forwards the row as it is inserted, which is also what the connector sent.
CREATE FUNCTION {cutover}.on_insert() RETURNS trigger LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, {cutover}, pg_temp AS $$
BEGIN
  PERFORM forward(cells(NEW));
  RETURN NULL;
END $$;

CREATE TRIGGER outbox_forward AFTER INSERT ON {table} FOR EACH ROW EXECUTE FUNCTION {cutover}.on_insert();
