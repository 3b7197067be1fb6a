-- Called by: LocalQueue::begin_group. $1 the queue's schema, $2 whether groups take turns. Returns the server process
-- and the transaction's ID, or no row if another group of the consumer has the turn.
-- Index: none. Locks: with $2, an advisory lock until the end of the transaction.
SELECT pg_backend_pid(), pg_current_xact_id()::xid::text
 WHERE CASE WHEN $2 THEN pg_try_advisory_xact_lock(1869968486, hashtext($1)) ELSE true END
