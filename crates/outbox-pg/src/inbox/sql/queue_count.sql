-- Called by: LocalQueue::count. $1 the number of rows at which to stop.
-- Index: events_pkey, from the newest row, because the deleted rows are at the other end. Locks: AccessShareLock.
SELECT count(*) FROM (SELECT FROM {schema}.events ORDER BY id DESC LIMIT $1) AS capped
