-- Called by: Store::promote, at the start of each call. Returns whether any scheduled event is due. The whole
-- transaction is one simple-query message. It compares with now(), the arrival time of that message, because the
-- volatile clock_timestamp() cannot be an index condition.
-- Index: scheduled_due_at. The scan stops at the first match and never reads future events. The planner settings keep
-- this plan even with stale statistics.
-- Locks: AccessShareLock.
BEGIN ISOLATION LEVEL READ COMMITTED READ ONLY;
SET LOCAL enable_seqscan = off;
SET LOCAL enable_bitmapscan = off;
SET LOCAL jit = off;
SET LOCAL lock_timeout = {lock_ms};
SET LOCAL statement_timeout = '5s';
SELECT EXISTS (SELECT FROM {schema}.scheduled WHERE due_at <= now());
COMMIT
