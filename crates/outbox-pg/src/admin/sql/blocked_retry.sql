-- Called by: blocked::retry, after blocked_lock.sql. Unblocks events and resets their attempts and crashes. The last
-- error is kept for diagnosis.
-- $1 row IDs, $2 event IDs. Returns the number unblocked.
-- The statement has no join, which stale statistics would turn into a scan of all events for every row.
-- Index: retries_pkey, events_pkey. Locks: rows of retries, already locked.
WITH freed AS (
  UPDATE {schema}.retries AS r
     SET blocked = false, attempts = 0, crashes = 0, next_attempt_at = clock_timestamp(),
         updated_at = clock_timestamp()
   WHERE r.id = ANY ($1::bigint[])
     AND ((r.id, r.event_id) IN (SELECT * FROM unnest($1::bigint[], $2::uuid[]))) IS TRUE
     AND r.event_id = (SELECT e.event_id FROM {schema}.events AS e WHERE e.id = r.id)
  RETURNING r.id
)
SELECT count(*) FROM freed
