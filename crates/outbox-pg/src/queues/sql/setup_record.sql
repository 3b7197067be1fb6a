-- Called by: Queue::setup_sql. Adds the outbox's record of its queues. The column is not part of a migration, because a
-- logical subscriber that lacks it would stop even where no queue is used.
-- Index: none. Locks: ACCESS EXCLUSIVE on config_in_force, which producers do not use.
ALTER TABLE {schema}.config_in_force ADD COLUMN IF NOT EXISTS queues text
  CONSTRAINT relay_must_support_queued_destinations CHECK (queues::jsonb ->> 'fingerprint' = fingerprint);
