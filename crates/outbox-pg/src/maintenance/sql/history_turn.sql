-- Called by: Retention, first in each transaction. $1 the schema's name. Whether it is this relay's turn: one at a time
-- makes and drops partitions, and no other waits for it.
-- Index: none. Locks: an advisory key until the end of the transaction.
SELECT pg_try_advisory_xact_lock(hashtextextended('outbox history ' || $1, 0))
