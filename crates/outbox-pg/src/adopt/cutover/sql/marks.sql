-- Called by: Cutover::new, for OldRelay::Marks. Installs the triggers, and the functions of the later steps.
-- Index: for a rollback, one on the event ID's column. Locks: ShareRowExclusiveLock on the table.

CREATE FUNCTION {cutover}.published() RETURNS jsonb IMMUTABLE RETURN {published}::jsonb;
CREATE FUNCTION {cutover}.pending() RETURNS jsonb IMMUTABLE RETURN {pending}::jsonb;
CREATE FUNCTION {cutover}.is_published(r {table}) RETURNS boolean STABLE RETURN {is_published};
CREATE FUNCTION {cutover}.is_pending(r {table}) RETURNS boolean STABLE RETURN {is_pending};

CREATE FUNCTION {cutover}.assignments(marker jsonb) RETURNS text STABLE
RETURN (SELECT string_agg(format('%I = %L', key, value), ', ') FROM jsonb_each_text(marker));

-- Checks that the table accepts the values, so that marking a row cannot fail a service's INSERT.
DO $$
DECLARE
  tables constant regclass[] := old_table() || ARRAY(SELECT relid FROM pg_partition_tree(old_table()));
  col record;
  rule text;
  accepted boolean;
BEGIN
  EXECUTE format('UPDATE %s SET %s WHERE false', old_table(), assignments(published()));
  EXECUTE format('UPDATE %s SET %s WHERE false', old_table(), assignments(pending()));
  FOR col IN SELECT * FROM jsonb_each_text(published()) JOIN pg_attribute ON attrelid = ANY (tables) AND attname = key LOOP
    EXECUTE format('SELECT %L::%s', col.value, format_type(col.atttypid, col.atttypmod));
    -- A column of a partition key has an internal dependency on its table.
    IF EXISTS (SELECT FROM pg_constraint WHERE conrelid = col.attrelid AND contype = 'f' AND col.attnum = ANY (conkey))
       OR EXISTS (SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = col.attrelid
                                          AND objsubid = col.attnum AND deptype = 'i') THEN
      RAISE 'column % is part of a foreign key or partition key', col.key;
    ELSIF EXISTS (SELECT FROM pg_index WHERE indrelid = col.attrelid AND indisunique AND indnkeyatts = 1
                                         AND indkey[0] = col.attnum) THEN
      RAISE 'column % is unique, so rows cannot share a published value', col.key;
    END IF;
    FOR rule IN SELECT pg_get_expr(conbin, conrelid) FROM pg_constraint
                 WHERE conrelid = col.attrelid AND contype = 'c' AND col.attnum = ANY (conkey) LOOP
      EXECUTE format('SELECT %s FROM jsonb_populate_record(NULL::%s, $1)', rule, old_table()) INTO accepted USING published();
      IF NOT accepted THEN
        RAISE '% violates check constraint %', published(), rule;
      END IF;
    END LOOP;
  END LOOP;
END $$;

CREATE FUNCTION {cutover}.on_insert() RETURNS trigger LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, {cutover}, pg_temp SET DateStyle FROM CURRENT AS $$
BEGIN
  IF NOT is_selected(NEW) THEN
    RETURN NEW;
  ELSIF TG_WHEN = 'BEFORE' THEN
    RETURN jsonb_populate_record(NEW, published());
  END IF;
  PERFORM store(to_event(cells(NEW)));
  RETURN NULL;
END $$;

-- Counts every row that is not published, because any other status may mean that the old relay is still sending it.
CREATE FUNCTION {cutover}.drain(OUT drained boolean, OUT waiting bigint)
BEGIN ATOMIC
  SELECT count(*) = 0, count(*) FROM {table} AS t
   WHERE ({cutover}.is_pending(t.*) OR {cutover}.is_published(t.*) IS NOT TRUE) AND {cutover}.is_selected(t.*);
END;

CREATE FUNCTION {cutover}.requeue(ordering text DEFAULT {ordering}) RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
  failed record;
  total bigint := 0;
BEGIN
  FOR failed IN EXECUTE format(
    'WITH marked AS (UPDATE %1$s AS t SET %2$s WHERE (is_pending(t.*) OR is_published(t.*) IS NOT TRUE) AND is_selected(t.*) '
    'RETURNING t.*::%1$s AS r) SELECT cells(r) FROM marked %3$s', old_table(), assignments(published()), 'ORDER BY ' || ordering)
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

-- Triggers fire in name order. The filter must see the row as the table's other BEFORE triggers leave it.
CREATE TRIGGER zz_outbox_mark BEFORE INSERT ON {table} FOR EACH ROW EXECUTE FUNCTION {cutover}.on_insert();
