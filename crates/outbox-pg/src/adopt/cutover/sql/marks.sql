-- Called by: Cutover::new, for OldRelay::Marks. Installs the triggers, and the functions of the later steps.
-- Index: for a rollback, one on the event ID's column. Locks: ShareRowExclusiveLock on the table.

CREATE FUNCTION {cutover}.published() RETURNS jsonb IMMUTABLE RETURN {published}::jsonb;
CREATE FUNCTION {cutover}.pending() RETURNS jsonb IMMUTABLE RETURN {pending}::jsonb;

-- Conditions on a row `t`. They are text, so that the columns' types can change.
CREATE FUNCTION {cutover}.is_published() RETURNS text IMMUTABLE RETURN {is_published};
CREATE FUNCTION {cutover}.is_pending() RETURNS text IMMUTABLE RETURN {is_pending};
-- Includes every status but the published one, because any other may mean that the old relay is still sending the row.
CREATE FUNCTION {cutover}.is_unsent() RETURNS text IMMUTABLE RETURN {is_unsent};

CREATE FUNCTION {cutover}.assignments(marker jsonb) RETURNS text STABLE
RETURN (SELECT string_agg(format('%I = %L', key, value), ', ') FROM jsonb_each_text(marker));

-- Returns the other timestamp columns that a check constraint relates to a column that gets the value `now`.
CREATE FUNCTION {cutover}.related_times(col text, value text) RETURNS SETOF name LANGUAGE plpgsql STABLE AS $$
BEGIN
  IF lower(value) = 'now' THEN
    RETURN QUERY
      SELECT DISTINCT other.attname
        FROM pg_attribute AS own
        JOIN pg_constraint AS c ON c.conrelid = own.attrelid AND c.contype = 'c' AND own.attnum = ANY (c.conkey)
        JOIN pg_attribute AS other ON other.attrelid = own.attrelid AND other.attnum = ANY (c.conkey)
       WHERE own.attrelid = old_table() AND own.attname = col::name AND NOT published() ? other.attname
         AND ARRAY[own.atttypid, other.atttypid] <@ ARRAY['timestamp'::regtype, 'timestamptz'::regtype]::oid[];
  END IF;
END $$;

-- Returns the assignments that mark a row. `now` is raised to the related times: a service's clock can put created_at
-- after the start of its transaction, and the mark must still satisfy a constraint such as sent_at >= created_at.
CREATE FUNCTION {cutover}.marking() RETURNS text LANGUAGE plpgsql STABLE AS $$
DECLARE
  col record;
  others text;
  parts text[];
BEGIN
  FOR col IN SELECT * FROM jsonb_each_text(published()) LOOP
    others := (SELECT string_agg(quote_ident(related), ', ') FROM related_times(col.key, col.value) AS related);
    IF others IS NULL THEN
      parts := parts || format('%I = %L', col.key, col.value);
    ELSE
      parts := parts || format('%I = greatest(%L, %s)', col.key, col.value, others);
    END IF;
  END LOOP;
  RETURN array_to_string(parts, ', ');
END $$;

-- Marks a row as published, and returns whether that worked.
CREATE FUNCTION {cutover}.mark(statement text, place tid) RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
  is_marked boolean;
BEGIN
  EXECUTE statement INTO is_marked USING place;
  RETURN is_marked;
END $$;

-- Forwards and marks a row, if it exists and meets the condition.
CREATE FUNCTION {cutover}.forward(part regclass, place tid, condition text) RETURNS void LANGUAGE plpgsql
SET enable_seqscan = off SET jit = off AS $$
DECLARE
  texts text[];
BEGIN
  place := latest(part, place);
  EXECUTE format('SELECT cells(t.*) FROM ONLY %s AS t WHERE t.ctid = $1 AND (%s) AND is_selected(t.*)', part, condition)
     INTO texts USING place;
  IF texts IS NULL THEN
    RETURN;
  END IF;
  PERFORM store(to_event(texts));
  IF mark(format('UPDATE ONLY %s AS t SET %s WHERE t.ctid = $1 RETURNING %s', part, marking(), is_published()),
          place) IS NOT TRUE THEN
    RAISE 'a trigger on % prevents marking a row as published', part;
  END IF;
END $$;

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

-- If deferred, runs at commit and sees the row's final values. The old relay never sees the row without its mark.
CREATE FUNCTION {cutover}.on_insert() RETURNS trigger LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, {cutover}, pg_temp SET DateStyle FROM CURRENT AS $$
BEGIN
  PERFORM forward(TG_RELID, NEW.ctid, CASE TG_OP WHEN 'INSERT' THEN 'true' ELSE is_pending() END);
  RETURN NULL;
END $$;

-- Evaluates a condition on the rows before ($1) and after ($2) an update, with the caller's privileges.
CREATE FUNCTION {cutover}.holds(condition text, before anyelement, after anyelement) RETURNS boolean LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp SET DateStyle FROM CURRENT AS $$
DECLARE
  result boolean;
BEGIN
  EXECUTE 'SELECT ' || condition INTO result USING before, after;
  RETURN result;
END $$;
GRANT EXECUTE ON FUNCTION {cutover}.holds TO PUBLIC;

CREATE FUNCTION {cutover}.drain(OUT drained boolean, OUT waiting bigint) LANGUAGE plpgsql
SET search_path = pg_catalog, {cutover}, pg_temp SET row_security = off AS $$
BEGIN
  EXECUTE format('SELECT count(*) = 0, count(*) FROM %s AS t WHERE (%s) AND is_selected(t.*)', old_table(), is_unsent())
     INTO drained, waiting;
END $$;

CREATE FUNCTION {cutover}.requeue(ordering text DEFAULT {ordering}) RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
  failed record;
  total bigint := 0;
BEGIN
  FOR failed IN EXECUTE format(
    'WITH marked AS (UPDATE %1$s AS t SET %2$s WHERE (%3$s) AND is_selected(t.*) RETURNING t.*::%1$s AS r) '
    'SELECT cells(r) FROM marked %4$s', old_table(), marking(), is_unsent(), 'ORDER BY ' || ordering)
  LOOP
    PERFORM store(to_event(failed.cells));
    total := total + 1;
  END LOOP;
  RETURN total;
END $$;

-- Converts text to the type of `target`. Invalid input gives NULL.
CREATE FUNCTION {cutover}.parse(value text, target anyelement) RETURNS anyelement LANGUAGE plpgsql STABLE AS $$
BEGIN
  target := value;
  RETURN target;
EXCEPTION WHEN data_exception OR integrity_constraint_violation THEN
  RETURN NULL;
END $$;

-- Deletes the pending events whose rows still exist, and makes those rows pending again.
CREATE FUNCTION {cutover}.hand_back() RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
  source constant jsonb := mapping() -> 'event_id';
  ids constant text[] := ARRAY(
    SELECT CASE WHEN defect(headers) IS NULL THEN coalesce(headers ->> 'outbox-id', event_id::text)
                ELSE (resolve(source, defect_cells(payload_bytes))).value END FROM cutover_pending);
  -- A plain ID column is compared in its own type, so that its index is used.
  candidate constant text := CASE
    WHEN jsonb_array_length(source) = 1 AND NOT source -> 0 ? 'path'
    THEN format('t.%2$I = ANY (ARRAY(SELECT parse(id, coalesce((NULL::%1$s).%2$I, NULL)) FROM unnest($1) AS id))',
                old_table(), source -> 0 ->> 'column')
    ELSE '(resolve($2, cells(t.*))).value IN (SELECT unnest($1))' END;
  restored constant text := concat_ws(', ', assignments(pending()),
    (SELECT string_agg(format('%I = DEFAULT', key), ', ') FROM jsonb_object_keys(published()) AS key WHERE NOT pending() ? key));
  total bigint;
  remaining bigint;
BEGIN
  EXECUTE format('DROP TRIGGER IF EXISTS outbox_forward_again ON %s', old_table());
  EXECUTE format($query$
    WITH candidates AS MATERIALIZED (
      SELECT t.tableoid AS part, t.ctid AS place, to_event(cells(t.*)) AS e FROM %1$s AS t WHERE %2$s AND is_selected(t.*)
    ), ordinary AS (
      DELETE FROM cutover_events WHERE (event_id, aggregate_type) IN (SELECT (e).event_id, (e).aggregate_type FROM candidates)
      RETURNING event_id, aggregate_type
    ), later AS (
      DELETE FROM cutover_scheduled WHERE (event_id, aggregate_type) IN (SELECT (e).event_id, (e).aggregate_type FROM candidates)
      RETURNING event_id, aggregate_type
    )
    UPDATE %1$s AS t SET %3$s FROM candidates AS c
     WHERE t.tableoid = c.part AND t.ctid = c.place
       AND ((c.e).event_id, (c.e).aggregate_type) IN (TABLE ordinary UNION ALL TABLE later)
  $query$, old_table(), candidate, restored) USING ids, source;
  GET DIAGNOSTICS total = ROW_COUNT;
  remaining := (SELECT count(*) FROM cutover_pending);
  IF remaining > 0 THEN
    RAISE WARNING '% events have no row in % and stay in the outbox', remaining, old_table();
  END IF;
  RETURN total;
END $$;

CREATE CONSTRAINT TRIGGER outbox_forward AFTER INSERT ON {table} {timing}
FOR EACH ROW EXECUTE FUNCTION {cutover}.on_insert();

-- An update or upsert that makes a published row pending asks for it to be sent again.
CREATE CONSTRAINT TRIGGER outbox_forward_again AFTER UPDATE ON {table} {timing}
FOR EACH ROW WHEN ({cutover}.holds({is_reset}, OLD.*, NEW.*)) EXECUTE FUNCTION {cutover}.on_insert();
