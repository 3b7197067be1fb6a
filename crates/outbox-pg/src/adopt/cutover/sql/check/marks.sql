-- Called by: Cutover::new, for OldRelay::Marks. Tests that rows can be marked, and discards the test.
-- Index: none. Locks: RowExclusiveLock on the table.

-- ==== Checks: the published and pending values ====

-- Checks that the table accepts the published values, so that marking a row cannot fail a service's transaction.
DO $$
DECLARE
  tables constant regclass[] := old_table() || ARRAY(SELECT relid FROM pg_partition_tree(old_table()));
  advice constant text := 'Use capture, which does not change the table.';
  has_triggers constant boolean := EXISTS (SELECT FROM pg_trigger WHERE tgrelid = ANY (tables) AND tgtype & 16 <> 0 AND NOT tgisinternal);
  own_path constant text := current_setting('search_path');
  mark constant text := format('%I.mark', (current_schemas(false))[2]);
  moment constant timestamptz := date_trunc('second', now()) + interval '0.444444 s';
  col record;
  sample record;
  rule text;
  earlier interval;
  marked jsonb;
  accepted boolean;
BEGIN
  EXECUTE format('UPDATE %s SET %s WHERE false', old_table(), marking());
  EXECUTE format('UPDATE %s SET %s WHERE false', old_table(), assignments(pending()));
  FOR col IN SELECT * FROM jsonb_each_text(published()) JOIN pg_attribute ON attrelid = ANY (tables) AND attname = key LOOP
    EXECUTE format('SELECT %L::%s', col.value, format_type(col.atttypid, col.atttypmod));
    -- A column of a partition key has an internal dependency on its table.
    IF EXISTS (SELECT FROM pg_constraint WHERE conrelid = col.attrelid AND contype = 'f' AND col.attnum = ANY (conkey))
       OR EXISTS (SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = col.attrelid
                                          AND objsubid = col.attnum AND deptype = 'i') THEN
      RAISE 'column % is part of a foreign key or partition key', col.key USING HINT = advice;
    ELSIF EXISTS (SELECT FROM pg_index WHERE indrelid = col.attrelid AND indisunique AND indnkeyatts = 1
                                         AND indkey[0] = col.attnum) THEN
      RAISE 'column % is unique, so rows cannot share a published value', col.key USING HINT = advice;
    END IF;
    -- A related time is at most the mark, so it is tested as earlier and as equal. The fraction of a second reveals a
    -- mark that would be rounded down. The other columns are NULL, so a result that depends on their values is unknown.
    FOR rule, earlier IN SELECT pg_get_expr(conbin, conrelid), unnest(ARRAY[interval '1 day', interval '0']) FROM pg_constraint
                          WHERE conrelid = col.attrelid AND contype = 'c' AND col.attnum = ANY (conkey) LOOP
      SELECT published() || coalesce(jsonb_object_agg(related, moment - earlier) || jsonb_build_object(col.key, moment), '{}')
        INTO marked FROM related_times(col.key, col.value) AS related;
      EXECUTE format('SELECT %s FROM jsonb_populate_record(NULL::%s, $1)', rule, old_table()) INTO accepted USING marked;
      IF accepted IS NOT TRUE THEN
        RAISE 'a row with % can violate check constraint %', published(), rule
          USING HINT = 'Give its other columns a value with --published, or use capture, which does not change the table.';
      END IF;
    END LOOP;
  END LOOP;

  IF has_triggers THEN
    -- The table's triggers may depend on the usual search path.
    SET LOCAL search_path TO DEFAULT;
    PERFORM set_config('search_path', concat_ws(', ', nullif(current_setting('search_path'), '""'), 'pg_temp'), true);
    EXECUTE format('ALTER FUNCTION %s SET search_path FROM CURRENT', mark);
    PERFORM set_config('search_path', own_path, true);
  END IF;
  accepted := NOT has_triggers;
  BEGIN
    FOR sample IN EXECUTE format('SELECT tableoid, ctid FROM %1$s AS t WHERE ctid = ANY (ARRAY(SELECT ctid FROM %1$s LIMIT 1000)) '
                                 'AND is_selected(t.*) LIMIT 10 FOR UPDATE SKIP LOCKED', old_table()) LOOP
      PERFORM forward(sample.tableoid, sample.ctid, 'true');
      accepted := true;
    END LOOP;
    RAISE SQLSTATE 'UNDO0';
  EXCEPTION
    WHEN SQLSTATE 'UNDO0' THEN -- discards the test
    WHEN OTHERS THEN RAISE 'marking a row of % as published fails: %', old_table(), SQLERRM USING HINT = advice, ERRCODE = SQLSTATE;
  END;
  -- Without a row, the source code must show whether a trigger can refuse the update. One that sets updated_at cannot.
  IF NOT accepted AND EXISTS (
    SELECT FROM pg_trigger JOIN pg_proc ON pg_proc.oid = tgfoid
     WHERE tgrelid = ANY (tables) AND tgtype & 16 <> 0 AND NOT tgisinternal
       AND (prosrc ~* '[[:<:]](assert|raise)[[:>:]](?![[:space:]]+(debug|log|info|notice|warning))'
            OR tgtype & 3 = 3 AND prosrc ~* '[[:<:]]return[[:space:]]+null[[:>:]]'
            -- A trigger that compares whole rows returns OLD only if nothing has changed.
            OR tgtype & 3 = 3 AND prosrc ~* '[[:<:]]return[[:space:]]+old[[:>:]]'
               AND prosrc !~* 'new([.][*])?[)]?(::text)?[[:space:]]+is[[:space:]]+(not[[:space:]]+)?distinct[[:space:]]+from')) THEN
    RAISE '% has a trigger that can refuse an UPDATE, and no row with which to test it', old_table()
      USING HINT = 'Run this again when it has one, or use capture, which does not change the table.';
  ELSIF NOT accepted THEN
    RAISE WARNING '% has a trigger on UPDATE, which was not tested because the table has no row', old_table()
      USING HINT = 'If that trigger fails, so will every INSERT. Test one now, with SET CONSTRAINTS ALL IMMEDIATE and ROLLBACK.';
  END IF;
END $$;

CREATE FUNCTION {cutover}.published_words() RETURNS text[] IMMUTABLE RETURN string_to_array({published_words}, ' ');

-- Compares the values with the rows. A misspelled one would make the requeue or the rollback act on the wrong rows.
DO $$
DECLARE
  col record;
  seen text[];
  others text[];
BEGIN
  FOR col IN SELECT key, value, pending() ->> key AS before
               FROM jsonb_each_text(published()) JOIN pg_attribute ON attrelid = old_table() AND attname = key
               JOIN pg_type ON pg_type.oid = atttypid
              WHERE pending() ? key AND (typcategory IN ('S', 'E') OR typcategory = 'N' AND pending() ->> key IS NOT NULL) LOOP
    EXECUTE format('SELECT ARRAY(SELECT DISTINCT %I::text FROM (SELECT * FROM %s LIMIT 10000) AS head ORDER BY 1 LIMIT 20)',
                   col.key, old_table()) INTO seen;
    others := array_remove(array_remove(seen, col.value), col.before);
    IF EXISTS (SELECT FROM unnest(others) AS other
                WHERE array_position(seen, col.value) IS NULL AND lower(other) = ANY (lower(col.value) || published_words())
                   OR array_position(seen, col.before) IS NULL AND lower(other) = lower(col.before)) THEN
      RAISE 'column % holds %, but --published gives % and --pending %', col.key, seen, col.value, coalesce(col.before, 'NULL');
    ELSIF others <> '{}' THEN
      RAISE WARNING 'column % also holds %; the drain query counts such rows, and a requeue sends them', col.key, others;
    END IF;
  END LOOP;
END $$;
