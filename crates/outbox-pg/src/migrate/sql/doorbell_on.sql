-- Called by: migrate::add_doorbell, with the schema in search_path. Creates or re-enables the doorbell trigger.
-- The advisory lock key consists of 1869968482, which identifies the outbox, and the table's OID. A regclass constant
-- follows the table when it is renamed, and is resolved again when a dump is restored.
-- Index: none. Locks: ShareRowExclusiveLock on events; waits for writers up to lock_timeout.
CREATE OR REPLACE TRIGGER outbox_doorbell AFTER INSERT ON events FOR EACH ROW
  WHEN (NOT pg_try_advisory_xact_lock_shared(1869968482, 'events'::regclass::integer))
  EXECUTE FUNCTION ring_doorbell();
