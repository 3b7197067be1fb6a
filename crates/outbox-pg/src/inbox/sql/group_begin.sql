-- Called by: LocalQueue::begin_group. $1 the queue's schema, $2 whether groups take turns. Returns the server process, or
-- NULL if another group of the consumer has the turn.
-- Index: none. Locks: with $2, an advisory lock until the end of the transaction.
SELECT CASE WHEN NOT $2 THEN pg_backend_pid()
            WHEN pg_try_advisory_xact_lock(1869968486, hashtext($1)) THEN pg_backend_pid() END
