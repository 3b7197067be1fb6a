-- Called by: events::snapshot. Begins a transaction with a single snapshot, so that an event that moves between tables
-- is found exactly once. The planner settings keep each chunk a range scan on one CPU, even with stale statistics.
-- {limit_ms} is the statement timeout.
-- Index: none. Locks: none.
BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY;
SET LOCAL statement_timeout = '{limit_ms}ms';
SET LOCAL idle_in_transaction_session_timeout = '15s';
SET LOCAL max_parallel_workers_per_gather = 0;
SET LOCAL enable_seqscan = off;
SET LOCAL enable_bitmapscan = off;
SET LOCAL jit = off;
SET LOCAL datestyle = 'ISO'
