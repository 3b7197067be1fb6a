-- Caller: migrate::add_doorbell, with the schema in search_path. Creates the trigger that rings, or turns it on again.
-- 1869968482 says that the key is the outbox's; the table's own number goes with the table when that is renamed, and is
-- found anew when a dump is restored.
-- Locks: SHARE ROW EXCLUSIVE on events, which waits for writers up to lock_timeout.
CREATE OR REPLACE TRIGGER outbox_doorbell AFTER INSERT ON events FOR EACH STATEMENT
  WHEN (NOT pg_try_advisory_xact_lock_shared(1869968482, 'events'::regclass::integer))
  EXECUTE FUNCTION ring_doorbell();
