-- The history mark is a row ID that no event in the history exceeds. Order at commit reads the history only if the mark
-- has passed the transaction's first event, so producers rarely pay for its partitions or wait for its locks.
--
-- This file is idempotent, and `migrate up` runs it again as a repair.
CREATE SEQUENCE IF NOT EXISTS history_mark;

-- The schema's name comes from the trigger, so that the schema can be renamed.
CREATE OR REPLACE FUNCTION mark_history() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp AS $$
DECLARE
  home constant text := quote_ident(TG_TABLE_SCHEMA);
BEGIN
  -- The lock keeps a slow relay from lowering the mark. The exception releases that lock, and cannot undo setval.
  BEGIN
    PERFORM pg_advisory_xact_lock(1869968489, TG_RELID::integer);
    PERFORM setval((home || '.history_mark')::regclass, pg_sequence_last_value((home || '.events_id_seq')::regclass));
    RAISE EXCEPTION USING ERRCODE = 'OB000';
  EXCEPTION WHEN SQLSTATE 'OB000' THEN
    RETURN NULL;
  END;
END
$$;

-- Returns the history's events in a range of row IDs that were taken after this transaction began. They were also
-- published after that, so a plan for this call leaves out the older partitions. The hour allows for changes of the clock.
-- It relies on the search_path of its caller, order_at_commit.
CREATE OR REPLACE FUNCTION history_between(first_id bigint, last_id bigint)
RETURNS TABLE (id bigint, aggregate_type text, aggregate_id text) LANGUAGE plpgsql STABLE
SET plan_cache_mode = force_custom_plan SET max_parallel_workers_per_gather = 0 AS $$
DECLARE
  since constant timestamptz := now() - interval '1 hour';
BEGIN
  RETURN QUERY SELECT h.id, h.aggregate_type, h.aggregate_id FROM history AS h
                WHERE h.id BETWEEN (SELECT first_id) AND (SELECT last_id) AND h.published_at >= since;
END
$$;
REVOKE ALL ON FUNCTION mark_history() FROM PUBLIC;

DO $$
DECLARE
  owner constant regrole := (SELECT relowner FROM pg_catalog.pg_class WHERE oid = 'events'::regclass);
  home constant regnamespace := (SELECT relnamespace FROM pg_catalog.pg_class WHERE oid = 'events'::regclass);
BEGIN
  IF NOT pg_catalog.has_schema_privilege(owner, home, 'USAGE') THEN
    EXECUTE pg_catalog.format('GRANT USAGE ON SCHEMA %s TO %s', home, owner);
  END IF;
  IF NOT pg_catalog.has_table_privilege(owner, 'history', 'SELECT') THEN
    EXECUTE pg_catalog.format('GRANT SELECT (id, aggregate_type, aggregate_id, published_at) ON history TO %s', owner);
  END IF;
  EXECUTE pg_catalog.format('ALTER SEQUENCE history_mark OWNER TO %s', owner);
  EXECUTE pg_catalog.format('ALTER FUNCTION mark_history() OWNER TO %s', owner);
  EXECUTE pg_catalog.format('ALTER FUNCTION history_between(bigint, bigint) OWNER TO %s', owner);
END
$$;

CREATE OR REPLACE TRIGGER outbox_history_mark BEFORE INSERT ON history FOR EACH STATEMENT EXECUTE FUNCTION mark_history();
