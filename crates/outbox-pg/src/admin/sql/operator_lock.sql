-- Called by: operator::begin, first in the transaction of every operator change. Serializes these changes, so that each
-- sees the result of the previous one and two of them cannot reorder an aggregate's events. $1 schema.
-- outbox.keep_row_ids exempts redriven and replayed events from order at commit.
-- Index: none. Locks: a transaction-level advisory lock.
SELECT pg_advisory_xact_lock(hashtextextended('outbox operator ' || $1, 0)), set_config('outbox.keep_row_ids', 'on', true)
