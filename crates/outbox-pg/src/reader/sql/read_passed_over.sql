-- Called by: Lane::read, forward, in the snapshot of read_forward_matching.sql, where it may have passed over what is unwanted.
-- $1 start (exclusive), $2 end (inclusive), $3 the unwanted keys. Of each the last event.
-- Index: events_pkey from $1 to $2. Locks: AccessShareLock.
SELECT key, max(id)
  FROM (SELECT id, hashtextextended(aggregate_id, hashtextextended(aggregate_type, 0)) AS key
          FROM {schema}.events
         WHERE id > $1 AND id <= $2) AS passed
 WHERE key = ANY ($3::bigint[])
 GROUP BY key
