-- Called by: search.sql and content.sql, as a subquery. Returns the pending events with IDs from $19 up to, but
-- excluding, $1. Failing events come from from_retries.sql instead. OFFSET 0 forces one index lookup per matching
-- event, regardless of the statistics.
-- Index: events_pkey, retries_pkey. Locks: AccessShareLock.
SELECT e.*, e.id AS position, 'pending' AS state, 0 AS attempts, NULL::text AS kind, NULL::text AS error,
       e.created_at AS changed_at, NULL::timestamptz AS due_at
  FROM {schema}.events AS e
 WHERE e.id < $1 AND e.id >= $19
   AND NOT EXISTS (SELECT FROM {schema}.retries AS r WHERE r.id = e.id AND r.event_id = e.event_id OFFSET 0)
