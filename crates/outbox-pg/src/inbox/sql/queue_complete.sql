-- Called by: LocalQueue::complete, in the handler's transaction. Only one transaction can delete the event, so its
-- effects commit once. $1 row ID, $2 event ID.
-- Returns the number of deleted events, the server's start time in microseconds, and whether another replica has turned
-- the history on. In that case it deletes nothing.
-- Index: retries_pkey, events_pkey. Locks: the retry row, then the event's, which the always-true count(*) condition
-- enforces, as in settle_retried.sql.
WITH kept AS (SELECT FROM {schema}.config_in_force WHERE history_until > now()), tried AS (
  DELETE FROM {schema}.retries WHERE NOT EXISTS (SELECT FROM kept) AND id = $1 AND event_id = $2 RETURNING id
), gone AS (
  DELETE FROM {schema}.events
   WHERE (SELECT count(*) FROM tried) >= 0 AND NOT EXISTS (SELECT FROM kept) AND id = $1 AND event_id = $2
  RETURNING 1
)
SELECT count(*), (extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint AS server,
       EXISTS (SELECT FROM kept) AS needs_history
  FROM gone
