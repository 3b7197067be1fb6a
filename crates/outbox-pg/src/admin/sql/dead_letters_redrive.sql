-- Called by: dead_letters::redrive, after dead_letters_lock.sql. $1 ids, $2 event ids, $3 whether each gets a new event id.
-- Moves them back into events, with new places in their old order; returns how many.
-- Index: dead_letters_pkey. Locks: the rows, locked already; new rows of events.
WITH moved AS (
  DELETE FROM {schema}.dead_letters
   WHERE id = ANY ($1::bigint[])
     AND (id, event_id) IN (SELECT * FROM unnest($1::bigint[], $2::uuid[]))
  RETURNING id, event_id, aggregate_type, aggregate_id, event_type, payload, payload_bytes, content_type, headers,
            created_at, died_at
), sent AS (
  INSERT INTO {schema}.events
         (event_id, aggregate_type, aggregate_id, event_type, payload, payload_bytes, content_type, headers, created_at)
  SELECT CASE WHEN $3::boolean THEN gen_random_uuid() ELSE event_id END, aggregate_type, aggregate_id, event_type,
         payload, payload_bytes, content_type, headers, created_at
    FROM moved
   ORDER BY id, died_at
  RETURNING id
)
SELECT count(*) FROM sent
