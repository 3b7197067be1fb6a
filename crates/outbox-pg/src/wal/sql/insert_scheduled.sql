-- Called by: insert_sql, as a part of insert.sql if a table maps due_at. Only then does capture need INSERT on
-- scheduled. The arrays are read a second time only if they contain a due time.
-- Index: scheduled_event_id. Locks: RowExclusiveLock on scheduled.
, delayed AS (
  INSERT INTO {schema}.scheduled
         (event_id, aggregate_type, aggregate_id, event_type, payload, payload_bytes, content_type, headers, created_at,
          due_at)
  SELECT event_id, aggregate_type, aggregate_id, event_type, payload::json, payload_bytes, content_type, headers::json,
         created_at, due_at
    FROM captured
   WHERE EXISTS (SELECT FROM permit) AND cardinality(array_remove($11::text[], NULL)) > 0 AND is_later
   ORDER BY place
      ON CONFLICT DO NOTHING
)
