-- Called by: blocked::skip, after blocked_lock.sql. Moves blocked events to dead_letters with their last error.
-- $1 row IDs, $2 event IDs. Returns the number moved.
-- IS TRUE and OFFSET 0 rule out joins, which stale statistics would turn into a comparison of all pairs of rows.
-- Index: events_pkey, retries_pkey. Locks: rows of events; the rows of retries are already locked.
WITH skipped AS (
  SELECT id, event_id FROM {schema}.retries
   WHERE id = ANY ($1::bigint[])
     AND ((id, event_id) IN (SELECT * FROM unnest($1::bigint[], $2::uuid[]))) IS TRUE
), moved AS (
  DELETE FROM {schema}.events
   WHERE id = ANY ($1::bigint[])
     AND ((id, event_id) IN (SELECT id, event_id FROM skipped)) IS TRUE
  RETURNING id, event_id, aggregate_type, aggregate_id, event_type, payload, payload_bytes, content_type, headers,
            created_at
), dead AS (
  INSERT INTO {schema}.dead_letters
         (id, event_id, aggregate_type, aggregate_id, event_type, payload, payload_bytes, content_type, headers,
          created_at, attempts, reason_kind, reason, died_at)
  SELECT m.id, m.event_id, m.aggregate_type, m.aggregate_id, m.event_type, m.payload, m.payload_bytes,
         m.content_type, m.headers, m.created_at, r.attempts, coalesce(r.last_error_kind, 'blocked'),
         coalesce(r.last_error, 'blocked by hand'), clock_timestamp()
    FROM moved AS m
   CROSS JOIN LATERAL (SELECT attempts, last_error_kind, last_error FROM {schema}.retries WHERE id = m.id OFFSET 0) AS r
), forgotten AS (
  DELETE FROM {schema}.retries
   WHERE (SELECT count(*) FROM moved) >= 0
     AND id = ANY ($1::bigint[])
     AND ((id, event_id) IN (SELECT id, event_id FROM skipped)) IS TRUE
)
SELECT count(*) FROM moved
