-- Called by: directory::queued_events. Counts up to $1 events.
-- Index: none. Locks: AccessShareLock.
SELECT count(*) FROM (SELECT FROM {schema}.events LIMIT $1) AS waiting
