-- Called by: events::following. Lists the next pending events of an aggregate, oldest first, with the columns of
-- search.sql. OFFSET 0 is as in from_events.sql.
-- $1 start ID (exclusive), $2 aggregate type, $3 aggregate ID, $4 maximum rows to scan, $5 maximum rows to return.
-- Index: events_pkey from $1 on, retries_pkey. Locks: AccessShareLock.
SELECT e.id AS position, 'pending' AS state, e.id, e.event_id, e.aggregate_type, e.aggregate_id, e.event_type, e.bucket,
       0 AS attempts, NULL::text AS kind, NULL::text AS error, e.created_at, e.created_at AS changed_at,
       NULL::bigint AS due_at
  FROM (SELECT id, event_id, aggregate_type, aggregate_id, event_type, bucket,
               (extract(epoch FROM created_at) * 1000000)::bigint AS created_at
          FROM {schema}.events WHERE id > $1 ORDER BY id LIMIT $4) AS e
 WHERE e.aggregate_type = $2 AND e.aggregate_id = $3
   AND NOT EXISTS (SELECT FROM {schema}.retries AS r WHERE r.id = e.id AND r.event_id = e.event_id OFFSET 0)
 ORDER BY e.id
 LIMIT $5
