-- Called by: retries::retry_now, after retries_lock.sql. $1 ids. Ends the backoff and keeps the attempt count.
-- Index: retries_pkey. Locks: the rows, already locked.
WITH due AS (
  UPDATE {schema}.retries SET next_attempt_at = least(next_attempt_at, clock_timestamp())
   WHERE id = ANY ($1::bigint[])
  RETURNING id
)
SELECT count(*) FROM due
