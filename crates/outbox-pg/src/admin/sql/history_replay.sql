-- Called by: history::replay, when it is its turn. $1 ids, $2 event ids, $3 whether each gets a new event id, $4 where they were
-- found. Moves them back into events, with new places in their old order; returns how many. What has been moved or purged
-- since is not among them: another row may be in its place.
-- Index: none, the rows by their places. Locks: the rows; new rows of events.
WITH moved AS (
  DELETE FROM {schema}.history
   WHERE ctid = ANY ($4::text[]::tid[])
     AND (id, event_id) IN (SELECT * FROM unnest($1::bigint[], $2::uuid[]))
  RETURNING id, event_id, aggregate_type, aggregate_id, event_type, payload, payload_bytes, content_type, headers,
            created_at, published_at
), sent AS (
  INSERT INTO {schema}.events
         (event_id, aggregate_type, aggregate_id, event_type, payload, payload_bytes, content_type, headers, created_at)
  SELECT CASE WHEN $3::boolean THEN gen_random_uuid() ELSE event_id END, aggregate_type, aggregate_id, event_type,
         payload, payload_bytes, content_type, headers, created_at
    FROM moved
   ORDER BY id, published_at
  RETURNING id
)
SELECT count(*) FROM sent
