-- Called by: dead_letters::redrive, after dead_letters_lock.sql. Moves dead letters back to events, where they get new
-- row IDs in their original order. A consumer's undecodable message loses its defect header, so that the consumer
-- decodes it again.
-- $1 row IDs, $2 event IDs, $3 whether to assign new event IDs. Returns the number moved.
-- Index: dead_letters_pkey. Locks: the deleted rows, already locked; RowExclusiveLock on events.
WITH moved AS (
  DELETE FROM {schema}.dead_letters
   WHERE id = ANY ($1::bigint[])
     AND ((id, event_id) IN (SELECT * FROM unnest($1::bigint[], $2::uuid[]))) IS TRUE
  RETURNING id, event_id, aggregate_type, aggregate_id, event_type, payload, payload_bytes, content_type, headers,
            created_at, died_at
), sent AS (
  INSERT INTO {schema}.events
         (event_id, aggregate_type, aggregate_id, event_type, payload, payload_bytes, content_type, headers, created_at)
  SELECT CASE WHEN $3::boolean THEN {new_event_id} ELSE event_id END, aggregate_type, aggregate_id, event_type,
         payload, payload_bytes, content_type,
         CASE WHEN aggregate_type = 'undecodable' AND event_type = 'undecodable'
                   AND headers::text NOT LIKE '%"the database rejected the event%'
              THEN (headers::jsonb - 'outbox-defect')::json ELSE headers END,
         created_at
    FROM moved
   ORDER BY id, died_at
  RETURNING id
)
SELECT count(*) FROM sent
