-- Relays skip the due times that they have already released, and notice a new event among those by its row ID. An event
-- whose due time changes therefore takes a new row ID. Events that one statement moves keep their relative order.
--
-- This file is idempotent, and `migrate up` runs it again as a repair.
CREATE OR REPLACE FUNCTION renumber_moved() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp SET enable_seqscan = off SET jit = off AS $$
DECLARE
  old_id bigint;
BEGIN
  PERFORM set_config('search_path', quote_ident(TG_TABLE_SCHEMA) || ', pg_temp', true);

  -- A join would be planned for the first call's few rows, and take quadratic time for many.
  FOR old_id IN
    SELECT max(id)
      FROM (SELECT id, event_id, due_at FROM new_rows UNION ALL SELECT NULL, event_id, due_at FROM old_rows) AS versions
     GROUP BY event_id, due_at
    HAVING count(*) = count(id)
     ORDER BY 1
  LOOP
    UPDATE scheduled SET id = DEFAULT WHERE id = old_id;
  END LOOP;
  RETURN NULL;
END
$$;
REVOKE ALL ON FUNCTION renumber_moved() FROM PUBLIC;

DO $$
DECLARE
  usual_timeout constant text := pg_catalog.current_setting('lock_timeout');
BEGIN
  EXECUTE pg_catalog.format('ALTER FUNCTION renumber_moved() OWNER TO %s',
                            (SELECT relowner::regrole FROM pg_catalog.pg_class WHERE oid = 'scheduled'::regclass));

  -- A migration tool may have locked events in this same transaction. A long wait could then end in a deadlock, which
  -- would abort a producer.
  IF EXISTS (SELECT FROM pg_catalog.pg_locks WHERE pid = pg_catalog.pg_backend_pid() AND relation = 'events'::regclass) THEN
    PERFORM pg_catalog.set_config('lock_timeout', '100ms', true);
    LOCK TABLE scheduled IN SHARE ROW EXCLUSIVE MODE;
    PERFORM pg_catalog.set_config('lock_timeout', usual_timeout, true);
  END IF;
END
$$;

CREATE OR REPLACE TRIGGER outbox_moved_timers AFTER UPDATE ON scheduled
  REFERENCING OLD TABLE AS old_rows NEW TABLE AS new_rows FOR EACH STATEMENT EXECUTE FUNCTION renumber_moved();
