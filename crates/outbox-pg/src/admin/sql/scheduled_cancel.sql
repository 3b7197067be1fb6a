-- Called by: scheduled::cancel, after scheduled_lock.sql. Deletes scheduled events.
-- $1 row IDs, $2 event IDs. Returns the number deleted.
-- Index: scheduled_pkey. Locks: the deleted rows, already locked.
WITH gone AS (
  DELETE FROM {schema}.scheduled
   WHERE id = ANY ($1::bigint[])
     AND ((id, event_id) IN (SELECT * FROM unnest($1::bigint[], $2::uuid[]))) IS TRUE
  RETURNING id
)
SELECT count(*) FROM gone
