-- Called by: ConsumerMigrations::apply and Inbox::create. $1 the schema. Lets one replica at a time migrate. It is not the
-- queue's lock, for which a statement waits while it holds locks on these tables.
-- Index: none. Locks: an advisory lock until the end of the transaction. No lock is awaited for more than 5 s.
SELECT pg_advisory_xact_lock(1869968487, hashtext($1))
  FROM (SELECT set_config('lock_timeout', '5s', true) OFFSET 0) AS settings
