-- Called by: Retention, first in each history transaction. Tries to take the maintenance lock, so that only one relay
-- creates or drops partitions and the others do not wait. Returns whether it succeeded. $1 schema.
-- Index: none. Locks: a transaction-level advisory lock.
SELECT pg_try_advisory_xact_lock(hashtextextended('outbox history ' || $1, 0))
