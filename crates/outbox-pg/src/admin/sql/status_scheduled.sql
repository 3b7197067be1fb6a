-- Called by: status::status. Counts up to $1 + 1 scheduled events.
-- Index: none. Locks: AccessShareLock.
SELECT count(*) FROM (SELECT FROM {schema}.scheduled LIMIT $1 + 1) AS capped
