-- Called by: search.sql and content.sql, as a subquery. Returns the scheduled events with IDs from $19 up to, but
-- excluding, $1.
-- Index: scheduled_pkey or scheduled_event_id. Locks: AccessShareLock.
SELECT s.*, s.id AS position, 'scheduled' AS state, NULL::smallint AS bucket, 0 AS attempts, NULL::text AS kind,
       NULL::text AS error, s.created_at AS changed_at
  FROM {schema}.scheduled AS s
 WHERE s.id < $1 AND s.id >= $19
