-- Called by: Copier. Copies events into the queue, unless it is inactive or the server is not the expected one. Returns
-- whether it is active, and the server's start time. ORDER BY assigns the new row IDs in the order of the old ones.
-- $1 row IDs, $2 event IDs, $3 the expected start time in microseconds, $4 whether to copy even if it is inactive.
-- Index: events_pkey. Locks: RowExclusiveLock on the queue's events.
WITH state AS MATERIALIZED (
  SELECT EXISTS (SELECT FROM {schema}.config_in_force WHERE queues::jsonb -> 'active' ? {name}) AS is_active,
         (extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint AS started
), copied AS (
  INSERT INTO {queue}.events
         (event_id, aggregate_type, aggregate_id, event_type, payload, payload_bytes, content_type, headers, created_at)
  SELECT event_id, aggregate_type, aggregate_id, event_type, payload, payload_bytes, content_type, headers, created_at
    FROM {schema}.events
   WHERE (SELECT (is_active OR $4) AND started = $3 FROM state)
     AND id = ANY ($1::bigint[])
     AND ((id, event_id) IN (SELECT * FROM unnest($1::bigint[], $2::uuid[]))) IS TRUE
   ORDER BY id
)
SELECT is_active, started FROM state
