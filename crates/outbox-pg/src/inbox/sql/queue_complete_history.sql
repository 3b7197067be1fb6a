-- Called by: LocalQueue::complete_all, with a history. Like queue_complete_all.sql, but keeps the events as
-- settle_history.sql does.
-- Index: retries_pkey, events_pkey. Locks: the retry rows, then the events'; RowExclusiveLock on history.
WITH handled AS MATERIALIZED (SELECT * FROM unnest($1::bigint[], $2::uuid[]) AS n (id, event_id)), tried AS (
  DELETE FROM {schema}.retries WHERE id = ANY ($1) AND ((id, event_id) IN (SELECT * FROM handled)) IS TRUE
  RETURNING id, attempts
), gone AS (
  DELETE FROM {schema}.events
   WHERE (SELECT count(*) FROM tried) >= 0 AND id = ANY ($1) AND ((id, event_id) IN (SELECT * FROM handled)) IS TRUE
  RETURNING id, event_id, aggregate_type, aggregate_id, event_type, payload, payload_bytes, content_type, headers, created_at
), kept AS (
  INSERT INTO {schema}.history
         (id, event_id, aggregate_type, aggregate_id, event_type, payload, payload_bytes, content_type, headers, created_at,
          attempts)
  SELECT gone.*, coalesce(attempts, 0) FROM gone LEFT JOIN tried USING (id)
)
SELECT count(*), (extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint AS server,
       false AS needs_history
  FROM gone
