-- A notification names the transaction, the bucket and the types of an event, so that only the route and the relay that
-- own the event read. Any role can listen, so it has neither the aggregate's ID nor data. Relays that do not know this
-- format treat it as any other commit.
--
-- The types are sent only in UTF-8, because text that a listener cannot decode would end its session. PostgreSQL sends
-- equal notifications of a transaction once. In a statement trigger NEW is NULL, and the payload is empty. The call is a
-- condition because PERFORM would start the executor for each row.
CREATE OR REPLACE FUNCTION ring_doorbell() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
  IF pg_catalog.pg_notify('outbox_' || TG_RELID::text,
                          pg_catalog.pg_current_xact_id()::text || ' ' || NEW.bucket::text
                          || CASE WHEN pg_catalog.getdatabaseencoding() = 'UTF8'
                                  THEN ' ' || NEW.aggregate_type || E'\n' || NEW.event_type ELSE '' END) IS NULL THEN
  END IF;
  RETURN NULL;
END
$$;

-- A trigger that was dropped or disabled stays so.
DO $$
DECLARE
  state constant "char" := (SELECT tgenabled FROM pg_trigger
                             WHERE tgrelid = 'events'::regclass AND tgname = 'outbox_doorbell');
BEGIN
  IF state IN ('O', 'A') THEN
    CREATE OR REPLACE TRIGGER outbox_doorbell AFTER INSERT ON events FOR EACH ROW
      WHEN (NOT pg_try_advisory_xact_lock_shared(1869968482, 'events'::regclass::integer))
      EXECUTE FUNCTION ring_doorbell();
  END IF;
  IF state = 'A' THEN
    ALTER TABLE events ENABLE ALWAYS TRIGGER outbox_doorbell;
  END IF;
END
$$;
