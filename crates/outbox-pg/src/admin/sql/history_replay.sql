-- Called by: history::replay, after operator_lock.sql. Moves published events back to events, where they get new row
-- IDs in their original order. Both IDs are rechecked, because a row may have been moved or purged and its ctid reused.
-- $1 row IDs, $2 event IDs, $3 whether to assign new event IDs, $4 ctids from history_find.sql. Returns the number
-- moved.
-- Index: none, a TID scan. Locks: the deleted rows; RowExclusiveLock on events.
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
