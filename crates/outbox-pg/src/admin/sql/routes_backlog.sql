-- Called by: routes::backlog. Counts the $1 oldest pending events by the two types that routes match on.
-- Index: events_pkey. Locks: AccessShareLock.
SELECT aggregate_type, event_type, count(*)
  FROM (SELECT aggregate_type, event_type FROM {schema}.events ORDER BY id LIMIT $1) AS oldest
 GROUP BY aggregate_type, event_type
 ORDER BY count(*) DESC, aggregate_type, event_type
