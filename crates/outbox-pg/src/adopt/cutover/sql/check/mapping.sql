-- Called by: Cutover::new. Tests the mapping before writers are blocked.
-- Index: none. Locks: AccessShareLock on the table.

-- ==== Checks: the table, the privileges and the mapping ====

-- Checks the table and the privileges, and forwards up to 100 existing rows as a test. This runs as the role that
-- will own the trigger's function, and so with the trigger's privileges.
CREATE FUNCTION {cutover}.dry_run(events regclass, scheduled regclass) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  col jsonb;
  kind text;
  targets text;
  sample record;
  e cutover_pending;
  total integer := 0;
  defects integer := 0;
  reason text;
BEGIN
  IF EXISTS (SELECT FROM pg_trigger
              WHERE (tgrelid = old_table() OR tgrelid IN (SELECT relid FROM pg_partition_tree(old_table())))
                AND (tgname IN ('to_outbox', 'outbox_forward') OR tgfoid::regproc::text = 'cutover.on_insert')) THEN
    RAISE '% already has a trigger that forwards to the outbox; roll that cut-over back first', old_table();
  ELSIF row_security_active(old_table()) THEN
    RAISE 'row security hides rows of % from %; run this as a role that bypasses it', old_table(), current_user;
  ELSIF EXISTS (SELECT FROM pg_inherits JOIN pg_class ON oid = inhrelid
                 WHERE inhparent = old_table() AND NOT relispartition) THEN
    RAISE '% has child tables, which would not inherit the trigger', old_table();
  END IF;
  FOR col IN SELECT jsonb_array_elements(mapping() -> 'columns') LOOP
    EXECUTE format('SELECT typname FROM pg_type WHERE oid = pg_typeof(coalesce((NULL::%s).%I, NULL)) AND oid = ANY ($1)',
                   old_table(), col ->> 'name') INTO kind USING '{bool,bytea,json,jsonb}'::regtype[];
    IF kind IS DISTINCT FROM col ->> 'kind' THEN
      RAISE 'the type of column % has changed; generate this script again', col -> 'name';
    ELSIF EXISTS (SELECT FROM pg_attribute WHERE attrelid = old_table() AND attname = col ->> 'name' AND attgenerated = 'v') THEN
      RAISE 'column % is a virtual generated column, which a trigger cannot read', col -> 'name';
    END IF;
  END LOOP;
  IF mapping() ? 'time_zone' THEN
    PERFORM ('2000-01-01 00:00 ' || (mapping() ->> 'time_zone'))::timestamptz;
  ELSE
    FOR kind IN SELECT source ->> 'column'
                  FROM jsonb_array_elements(coalesce(mapping() -> 'created_at', '[]') || coalesce(mapping() -> 'due_at', '[]')) AS source
                 WHERE source ? 'column' AND NOT source ? 'unit' LOOP
      EXECUTE format('SELECT pg_typeof(coalesce((NULL::%s).%I, NULL))::text', old_table(), kind) INTO targets;
      IF targets <> 'timestamp with time zone' THEN
        RAISE 'column % does not give its times a zone; set time_zone in the mapping, and generate this script again', kind;
      END IF;
    END LOOP;
  END IF;
  -- A large object belongs to the role that created it.
  SELECT string_agg(oid::regrole::text, ', ') INTO targets FROM pg_roles
   WHERE mapping() -> 'payload' -> 0 ? 'is_large' AND NOT current_setting('lo_compat_privileges')::boolean
     AND rolcanlogin AND NOT rolsuper AND has_any_column_privilege(oid, old_table(), 'INSERT') AND NOT pg_has_role(oid, 'USAGE');
  IF targets IS NOT NULL THEN
    RAISE 'the trigger could not read the large objects of %; run: GRANT % TO %;', targets, targets, quote_ident(current_user);
  END IF;

  e := ROW(NULL, gen_random_uuid(), 'test', 'test', 'test', 'null', NULL, NULL, NULL, NULL, NULL);
  BEGIN
    PERFORM store(e);
    IF mapping() ? 'due_at' THEN
      e.due_at := clock_timestamp() + interval '1 day';
      PERFORM store(e);
    END IF;
    SELECT string_agg(target::text, ', ') INTO targets
      FROM unnest(ARRAY[events, CASE WHEN mapping() ? 'due_at' THEN scheduled END]) AS target
     WHERE mapping() ? 'created_at' AND NOT has_column_privilege(target, 'created_at', 'INSERT');
    IF targets IS NOT NULL THEN
      RAISE insufficient_privilege USING MESSAGE = format(
        'permission denied for created_at; remove it from the mapping, or run: GRANT INSERT (created_at) ON %s TO %I;',
        targets, current_user);
    END IF;
    -- The inner limit bounds the scan if the filter matches few rows.
    FOR sample IN EXECUTE format('SELECT cells(r) FROM (SELECT t.*::%1$s AS r FROM %1$s AS t LIMIT 10000) AS head '
                                 'WHERE is_selected(r) LIMIT 100', old_table()) LOOP
      e := to_event(sample.cells);
      PERFORM store(e);
      total := total + 1;
      IF defect(e.headers) IS NOT NULL THEN
        defects := defects + 1;
        reason := defect(e.headers);
      END IF;
    END LOOP;
    RAISE SQLSTATE 'UNDO0';
  EXCEPTION WHEN SQLSTATE 'UNDO0' THEN -- discards the test events
  END;
  IF defects > 0 AND defects = total THEN
    RAISE 'none of the % sampled rows fits the mapping: %', total, reason;
  ELSIF defects > 0 THEN
    RAISE WARNING '% of % sampled rows do not fit the mapping, and such rows will fail permanently: %',
                  defects, total, reason;
  END IF;
END $$;

SELECT {cutover}.dry_run({events_literal}, {scheduled_literal});
