-- Called by: Store::settle, with history enabled, when the IDs are dense and none has a retry row. Like
-- settle_range.sql, but also copies the events to history. Only rows that this DELETE returns are copied, so two relays
-- that settle the same event make one copy.
-- $1 to $3 as in settle_range.sql.
-- Index: events_pkey from $2 to $3. Locks: the deleted rows; RowExclusiveLock on events, history and the target
-- partition.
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
