-- One notification without a payload for each statement.
CREATE OR REPLACE FUNCTION ring_doorbell() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
  PERFORM pg_catalog.pg_notify('outbox_' || TG_RELID, '');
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
    CREATE OR REPLACE TRIGGER outbox_doorbell AFTER INSERT ON events FOR EACH STATEMENT
      WHEN (NOT pg_try_advisory_xact_lock_shared(1869968482, 'events'::regclass::integer))
      EXECUTE FUNCTION ring_doorbell();
  END IF;
  IF state = 'A' THEN
    ALTER TABLE events ENABLE ALWAYS TRIGGER outbox_doorbell;
  END IF;
END
$$;
