-- Called by: LocalQueue::begin_group, while groups conflict. $1 the queue's schema. Returns whether no other group of
-- the consumer is running.
-- Index: none. Locks: an advisory lock until the end of the transaction.
SELECT pg_try_advisory_xact_lock(1869968486, hashtext($1))
