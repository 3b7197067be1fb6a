-- Called by: migrate and Inbox::create. Serializes migration runs on schema $1. The lock ends with the transaction, so
-- neither a pooler nor a failure can leave it held.
-- Index: none. Locks: a transaction-level advisory lock; waits up to lock_timeout.
SELECT pg_advisory_xact_lock(hashtextextended('outbox migrate ' || $1, 0))
