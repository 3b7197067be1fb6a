-- Called by: Store::promote, at the start of each call. Returns whether any scheduled event is due. It compares with
-- now(), the arrival time of the message, because the volatile clock_timestamp() cannot be an index condition.
-- Index: scheduled_due_at. The scan stops at the first match and never reads future events. The planner settings keep
-- this plan even with stale statistics.
-- Locks: AccessShareLock.
SELECT EXISTS (SELECT FROM {schema}.scheduled WHERE due_at <= now())
