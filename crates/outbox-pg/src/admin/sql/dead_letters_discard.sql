-- Called by: dead_letters::discard, after dead_letters_discard_lock.sql or dead_letters_lock.sql. Deletes dead letters.
-- $1 row IDs, $2 event IDs. Returns the number deleted.
-- Index: dead_letters_pkey. Locks: the deleted rows, already locked.
WITH gone AS (
  DELETE FROM {schema}.dead_letters
   WHERE id = ANY ($1::bigint[])
     AND ((id, event_id) IN (SELECT * FROM unnest($1::bigint[], $2::uuid[]))) IS TRUE
  RETURNING id
)
SELECT count(*) FROM gone
