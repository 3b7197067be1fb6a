-- Called by: Store::settle and Store::write_back, when the normal statements have hit a locked row. Locks the rows that
-- are available, so that the following statements do not wait for a row lock. Returns the IDs of the other rows, which
-- can include rows that were deleted concurrently.
-- $1 row IDs and $2 event IDs of the retry rows to write or delete; $3 row IDs and $4 event IDs of the events to
-- delete.
-- Index: retries_pkey, events_pkey. Locks: rows of retries, then rows of events, FOR UPDATE SKIP LOCKED, in ID order.
WITH tried AS MATERIALIZED (
  SELECT id FROM {schema}.retries
   WHERE id = ANY ($1::bigint[])
     AND ((id, event_id) IN (SELECT * FROM unnest($1::bigint[], $2::uuid[]))) IS TRUE
   ORDER BY id
     FOR UPDATE SKIP LOCKED
), free AS MATERIALIZED (
  SELECT id FROM {schema}.events
   WHERE (SELECT count(*) FROM tried) >= 0
     AND id = ANY ($3::bigint[])
     AND ((id, event_id) IN (SELECT * FROM unnest($3::bigint[], $4::uuid[]))) IS TRUE
   ORDER BY id
     FOR UPDATE SKIP LOCKED
)
SELECT id FROM {schema}.retries
 WHERE id = ANY ($1::bigint[])
   AND ((id, event_id) IN (SELECT * FROM unnest($1::bigint[], $2::uuid[]))) IS TRUE
   AND id NOT IN (SELECT id FROM tried)
UNION
SELECT id FROM {schema}.events
 WHERE id = ANY ($3::bigint[])
   AND ((id, event_id) IN (SELECT * FROM unnest($3::bigint[], $4::uuid[]))) IS TRUE
   AND id NOT IN (SELECT id FROM free)
