-- Called by: Lane::sweep. Returns one page of IDs and ordering keys.
-- $1 lower bound (exclusive), $2 upper bound (inclusive), $3 row limit.
-- Index: events_pkey. Locks: AccessShareLock.
SELECT id, hashtextextended(aggregate_id, hashtextextended(aggregate_type, 0)) AS key
  FROM {schema}.events
 WHERE id > $1 AND id <= $2
 ORDER BY id
 LIMIT $3
