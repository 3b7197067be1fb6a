-- Called by: Cutover::new, for OldRelay::Marks. Functions that only a rollback calls.
-- Index: one on the event ID's column. Locks: none until they are called.

-- ==== Rollback: functions for that step ====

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
  PERFORM resume_if(true);
  RETURN total;
END $$;
