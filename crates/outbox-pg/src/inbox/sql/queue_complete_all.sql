-- Called by: LocalQueue::complete_all. Like queue_complete.sql, for the events of a group. $1 row IDs, $2 event IDs.
-- It is planned each time, because a plan for an empty queue would scan a full one. begin_write.sql explains IS TRUE.
-- Index: retries_pkey, events_pkey. Locks: the retry rows, then the events'.
WITH handled AS MATERIALIZED (SELECT * FROM unnest($1::bigint[], $2::uuid[]) AS n (id, event_id)), kept AS (
  SELECT FROM {schema}.config_in_force WHERE history_until > now()
), tried AS (
  DELETE FROM {schema}.retries
   WHERE NOT EXISTS (SELECT FROM kept) AND id = ANY ($1) AND ((id, event_id) IN (SELECT * FROM handled)) IS TRUE
  RETURNING id
), gone AS (
  DELETE FROM {schema}.events
   WHERE (SELECT count(*) FROM tried) >= 0 AND NOT EXISTS (SELECT FROM kept)
     AND id = ANY ($1) AND ((id, event_id) IN (SELECT * FROM handled)) IS TRUE
  RETURNING 1
)
SELECT count(*), (extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint AS server,
       EXISTS (SELECT FROM kept) AS needs_history
  FROM gone
