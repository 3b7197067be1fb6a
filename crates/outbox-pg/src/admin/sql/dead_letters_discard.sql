-- Called by: dead_letters::discard, after dead_letters_discard_lock.sql. $1 ids, $2 event ids. Returns how many.
-- Index: dead_letters_pkey. Locks: the rows, locked already.
WITH gone AS (
  DELETE FROM {schema}.dead_letters
   WHERE id = ANY ($1::bigint[])
     AND (id, event_id) IN (SELECT * FROM unnest($1::bigint[], $2::uuid[]))
  RETURNING id
)
SELECT count(*) FROM gone
