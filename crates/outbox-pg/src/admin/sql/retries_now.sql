-- Called by: retries::retry_now, after retries_lock.sql. Ends the backoff and keeps the attempt count.
-- $1 row IDs. Returns the number updated.
-- Index: retries_pkey. Locks: the updated rows, already locked.
WITH due AS (
  UPDATE {schema}.retries SET next_attempt_at = least(next_attempt_at, clock_timestamp())
   WHERE id = ANY ($1::bigint[])
  RETURNING id
)
SELECT count(*) FROM due
