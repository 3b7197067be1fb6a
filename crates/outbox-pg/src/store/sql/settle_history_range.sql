-- Called by: Store::settle, when published events are kept, the ids lie close together, and none of them has been tried before.
-- Parameters, index and locks as of settle_range.sql, and RowExclusiveLock on history and a partition. What is deleted here is
-- copied here: of two relays that settle one event one makes the copy.
WITH gone AS (
  DELETE FROM {schema}.events
   WHERE id BETWEEN $2 AND $3
     AND uuid_send(event_id) = substr($1::bytea, ((id - $2) * 16 + 1)::integer, 16)
  RETURNING id, event_id, aggregate_type, aggregate_id, event_type, payload, payload_bytes, content_type, headers,
            created_at
)
INSERT INTO {schema}.history
       (id, event_id, aggregate_type, aggregate_id, event_type, payload, payload_bytes, content_type, headers, created_at,
        attempts)
SELECT id, event_id, aggregate_type, aggregate_id, event_type, payload, payload_bytes, content_type, headers, created_at, 0
  FROM gone
