-- Called by: each change that an operator makes, first in its transaction. $1 the schema's name. Operators take turns: who
-- comes second chooses among what the first has left, and no two of them disorder an aggregate.
-- Index: none. Locks: an advisory key until the end of the transaction.
SELECT pg_advisory_xact_lock(hashtextextended('outbox operator ' || $1, 0))
