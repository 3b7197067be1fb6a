-- Called by: migrate::remove_doorbell and migrate::no_doorbell_sql. Drops the doorbell trigger, so that relays poll.
-- Index: none. Locks: AccessExclusiveLock on events, held briefly; waits up to lock_timeout.
DROP TRIGGER IF EXISTS outbox_doorbell ON {schema}.events;
