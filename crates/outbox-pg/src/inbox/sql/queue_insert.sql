-- Called by: queue_store.sql and queue_store_one.sql, as {insert}, before a FROM clause with the received rows as `n`.
-- Index: none. Locks: the new rows.
INSERT INTO {schema}.events
       (event_id, aggregate_type, aggregate_id, event_type, content_type, headers, created_at, payload, payload_bytes)
SELECT n.event_id, n.aggregate_type, n.aggregate_id, n.event_type, CASE WHEN NOT n.is_json THEN n.content_type END,
       n.headers::json, coalesce('epoch'::timestamptz + n.created_at * interval '1 microsecond', now()),
       CASE WHEN n.is_json THEN convert_from(n.payload, 'UTF8')::json END, CASE WHEN NOT n.is_json THEN n.payload END
