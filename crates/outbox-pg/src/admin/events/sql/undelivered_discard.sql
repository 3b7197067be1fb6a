-- Called by: events::discard, after undelivered_select.sql. Deletes events and their retry rows.
-- $1 row IDs, $2 event IDs. Returns the number deleted, which excludes events that a relay has settled in the meantime.
-- Index: retries_pkey, events_pkey. Locks: rows of retries, then rows of events, in the same order as relays.
WITH retry_rows AS (
  DELETE FROM {schema}.retries
   WHERE id = ANY ($1::bigint[])
     AND ((id, event_id) IN (SELECT * FROM unnest($1::bigint[], $2::uuid[]))) IS TRUE
  RETURNING id
), deleted AS (
  DELETE FROM {schema}.events
   WHERE (SELECT count(*) FROM retry_rows) >= 0
     AND id = ANY ($1::bigint[])
     AND ((id, event_id) IN (SELECT * FROM unnest($1::bigint[], $2::uuid[]))) IS TRUE
  RETURNING id
)
SELECT count(*) FROM deleted
