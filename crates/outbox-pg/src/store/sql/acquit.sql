-- Called by: Store::write_back, after fence.sql. Resets the crash count of events that the relay has sent without
-- crashing. A retry row that has no attempts and is not blocked is deleted; any other becomes due immediately.
-- $1 row IDs, $2 event IDs. Returns the IDs of the events that still exist.
-- Index: events_pkey, retries_pkey. Locks: rows of retries.
WITH acquitted AS (
  SELECT * FROM unnest($1::bigint[], $2::uuid[]) AS c (id, event_id)
), removed AS (
  DELETE FROM {schema}.retries
   WHERE id = ANY ($1::bigint[])
     AND (id, event_id) IN (SELECT id, event_id FROM acquitted)
     AND attempts = 0 AND NOT blocked
), kept AS (
  UPDATE {schema}.retries
     SET crashes = 0, next_attempt_at = clock_timestamp(),
         updated_at = CASE WHEN blocked THEN updated_at ELSE clock_timestamp() END
   WHERE id = ANY ($1::bigint[])
     AND (id, event_id) IN (SELECT id, event_id FROM acquitted)
     AND (attempts > 0 OR blocked)
)
SELECT id FROM {schema}.events
 WHERE id = ANY ($1::bigint[])
   AND (id, event_id) IN (SELECT id, event_id FROM acquitted)
