-- Called by: probe::send. One connection probes all outboxes of a database, so it must not wait for any of them.
-- The planner settings keep the index scans even with stale statistics.
-- Index: none. Locks: none.
BEGIN ISOLATION LEVEL READ COMMITTED READ ONLY;
SET LOCAL enable_seqscan = off;
SET LOCAL enable_bitmapscan = off;
SET LOCAL jit = off;
SET LOCAL max_parallel_workers_per_gather = 0;
SET LOCAL lock_timeout = '20ms';
SET LOCAL statement_timeout = '500ms'
