-- Called by: Store::settle, with history enabled. Deletes acknowledged events and their retry rows, and copies the
-- events to history. Only rows that this DELETE returns are copied, so two relays that settle the same event make one
-- copy.
-- $1 row IDs, $2 event IDs; $3 row IDs and $4 event IDs of the events that may have a retry row.
-- Index: events_pkey, retries_pkey.
-- Locks: rows of retries, then rows of events; RowExclusiveLock on history and the target partition.
WITH tried AS (
  DELETE FROM {schema}.retries
   WHERE id = ANY ($3::bigint[])
     AND ((id, event_id) IN (SELECT * FROM unnest($3::bigint[], $4::uuid[]))) IS TRUE
  RETURNING id, event_id, attempts
), gone AS (
  DELETE FROM {schema}.events
   WHERE (SELECT count(*) FROM tried) >= 0
     AND id = ANY ($1::bigint[])
     AND ((id, event_id) IN (SELECT * FROM unnest($1::bigint[], $2::uuid[]))) IS TRUE
  RETURNING id, event_id, aggregate_type, aggregate_id, event_type, payload, payload_bytes, content_type, headers,
            created_at
)
INSERT INTO {schema}.history
       (id, event_id, aggregate_type, aggregate_id, event_type, payload, payload_bytes, content_type, headers, created_at,
        attempts)
SELECT g.id, g.event_id, g.aggregate_type, g.aggregate_id, g.event_type, g.payload, g.payload_bytes, g.content_type,
       g.headers, g.created_at, coalesce(t.attempts, 0)
  FROM gone AS g LEFT JOIN tried AS t USING (id, event_id)
