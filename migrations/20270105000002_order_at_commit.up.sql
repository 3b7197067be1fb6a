-- An event takes its row ID at the insert, which can come before its transaction locks the aggregate. This trigger runs
-- at commit, when the transaction holds all its locks. It gives the events of an aggregate new row IDs if another
-- transaction has meanwhile committed a later event of that aggregate.
--
-- This file is idempotent, and `migrate up` runs it again as a repair.

-- Producers may neither read the sequence nor update rows, so this runs as the table's owner. The schema's name comes
-- from the trigger, so that the schema can be renamed. PL/pgSQL prepares each expression that it reaches again in every
-- transaction, so the common cases return first.
CREATE OR REPLACE FUNCTION order_at_commit() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET jit = off
AS $$
DECLARE
  ignored text := set_config('search_path', quote_ident(TG_TABLE_SCHEMA) || ', pg_temp', true);
  newest constant bigint := pg_sequence_last_value('events_id_seq');
  counter constant text := 'outbox.unchecked_' || TG_RELID::text;
  -- The number of this transaction's events, from this one on. It can be too low, but is 1 only for the last event.
  unchecked constant bigint := nullif(current_setting(counter, true), '');
  sees_commits constant boolean := current_setting('transaction_isolation') = 'read committed';
  own_xid xid8;
  overtaken bigint[];
  old_id bigint;
  later_id bigint;
BEGIN
  ignored := set_config(counter, CASE WHEN NOT sees_commits AND unchecked > 1 THEN '+' || (unchecked - 1)::text ELSE '' END, true);

  -- No other transaction has taken a later ID.
  IF newest - NEW.id < unchecked THEN
    RETURN NULL;
  END IF;

  -- No other transaction has committed a later event, or none of a single event's aggregate. The mark is read last,
  -- because a relay sets it before it deletes an event.
  IF sees_commits AND newest IS NOT NULL THEN
    SELECT id INTO later_id FROM events
     WHERE id > NEW.id AND id <= newest AND xmin <> NEW.xmin AND (unchecked IS DISTINCT FROM 1 OR aggregate_id = NEW.aggregate_id);
    IF NOT FOUND AND coalesce(pg_sequence_last_value('history_mark'), 0) <= NEW.id THEN
      RETURN NULL;
    END IF;
  END IF;

  -- The sequence is unused. From PostgreSQL 18, NULL can also mean a missing privilege, which must fail the commit.
  IF newest IS NULL THEN
    PERFORM FROM events_id_seq;
    RETURN NULL;
  END IF;

  -- Restored events bring their own IDs. They are older than the transaction, and the session has used no sequence.
  IF NEW.created_at < now() THEN
    BEGIN
      PERFORM lastval();
    EXCEPTION
      WHEN object_not_in_prerequisite_state THEN RETURN NULL;
      WHEN insufficient_privilege THEN NULL;
    END;
  END IF;

  -- A transaction with a fixed snapshot cannot see the later events, so it must assume that they matter. Under
  -- SERIALIZABLE, reading the index would conflict with every other producer. The row has left its place only if this
  -- transaction has updated or deleted it.
  IF NOT sees_commits THEN
    UPDATE events SET id = DEFAULT WHERE ctid = NEW.ctid;
    IF NOT FOUND THEN
      UPDATE events SET id = DEFAULT WHERE id = NEW.id;
    END IF;
    RETURN NULL;
  END IF;

  -- A visible row whose transaction is in progress is this transaction's own, perhaps from a savepoint. A later event
  -- that was delivered and deleted matters only in the history, because a replay sorts by row ID.
  own_xid := pg_current_xact_id();
  FOR overtaken IN
    SELECT array_agg(id) FILTER (WHERE is_own)
      FROM (SELECT id, aggregate_type, aggregate_id,
                   CASE WHEN xmin = NEW.xmin THEN true
                        WHEN age(xmin) > age(own_xid::xid) THEN false
                        ELSE txid_status(txid_current() + age(own_xid::xid) - age(xmin)) = 'in progress' END AS is_own
              FROM events WHERE id BETWEEN NEW.id AND newest
             UNION ALL
            SELECT id, aggregate_type, aggregate_id, false
              FROM history_between(NEW.id, newest) WHERE (SELECT pg_sequence_last_value('history_mark')) > NEW.id) AS later
     GROUP BY aggregate_type COLLATE "C", aggregate_id COLLATE "C"
    HAVING min(id) FILTER (WHERE is_own) < max(id) FILTER (WHERE NOT is_own)
  LOOP
    FOR old_id IN SELECT unnest(overtaken) ORDER BY 1 LOOP
      UPDATE events SET id = DEFAULT WHERE id = old_id;
    END LOOP;
  END LOOP;
  RETURN NULL;
END
$$;
REVOKE ALL ON FUNCTION order_at_commit() FROM PUBLIC;

DO $$
DECLARE
  owner constant regrole := (SELECT relowner FROM pg_catalog.pg_class WHERE oid = 'events'::regclass);
BEGIN
  EXECUTE pg_catalog.format('ALTER FUNCTION order_at_commit() OWNER TO %s', owner);
  IF NOT (pg_catalog.has_table_privilege(owner, 'events', 'SELECT')
          AND pg_catalog.has_column_privilege(owner, 'events', 'id', 'UPDATE')) THEN
    EXECUTE pg_catalog.format('GRANT SELECT, UPDATE (id) ON events TO %s', owner);
  END IF;

  -- A constraint trigger cannot be replaced. Unlike DROP IF EXISTS, this check does not lock out readers.
  IF EXISTS (SELECT FROM pg_catalog.pg_trigger WHERE tgrelid = 'events'::regclass AND tgname = 'outbox_order_at_commit') THEN
    DROP TRIGGER outbox_order_at_commit ON events;
  END IF;
  IF pg_catalog.to_regprocedure('track_row_id(oid, bigint)') IS NOT NULL THEN
    DROP FUNCTION track_row_id(oid, bigint);
  END IF;
  IF pg_catalog.to_regtype('event_counter') IS NOT NULL THEN
    DROP DOMAIN event_counter;
  END IF;

  -- Casting the name of a setting to this domain counts an event in that setting, which a rollback to a savepoint
  -- resets together with the rows. A plus sign marks an event that needs a call of the trigger. Under READ COMMITTED,
  -- only the first does, and counting stops at 100, because it then costs more than the scan that it may save. Once an
  -- event is counted, outbox.keep_row_ids is ignored, because that event could otherwise be moved behind its successors.
  --
  -- PostgreSQL parses a trigger's condition again for every statement, but a domain's check once per session. Unlike
  -- with a function, producers need no privilege for it.
  CREATE DOMAIN event_counter AS text CONSTRAINT event_counter_counts CHECK (
    CASE WHEN current_setting(VALUE, true) = '100' THEN ''
         WHEN current_setting(VALUE, true) <> ''
         THEN set_config(VALUE, CASE WHEN current_setting('transaction_isolation') = 'read committed' THEN '' ELSE '+' END
                                || (current_setting(VALUE)::integer + 1)::text, true)
         WHEN current_setting('outbox.keep_row_ids', true) = 'on' THEN ''
         ELSE set_config(VALUE, '+1', true) END IS NOT NULL);
  EXECUTE pg_catalog.format('ALTER DOMAIN event_counter OWNER TO %s', owner);
END
$$;

CREATE CONSTRAINT TRIGGER outbox_order_at_commit AFTER INSERT ON events DEFERRABLE INITIALLY DEFERRED FOR EACH ROW
  WHEN (starts_with(current_setting(concat('outbox.unchecked_', NEW.tableoid)::event_counter, true), '+'))
  EXECUTE FUNCTION order_at_commit();
