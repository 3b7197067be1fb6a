-- Called by: scheduled::cancel, after scheduled_lock.sql. $1 ids, $2 event ids. Returns how many.
-- Index: scheduled_pkey. Locks: the rows, locked already.
WITH gone AS (
  DELETE FROM {schema}.scheduled
   WHERE id = ANY ($1::bigint[])
     AND (id, event_id) IN (SELECT * FROM unnest($1::bigint[], $2::uuid[]))
  RETURNING id
)
SELECT count(*) FROM gone
