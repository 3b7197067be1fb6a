-- Called by: Store::write_back, after fence.sql. Deletes the retry rows of events that no longer exist.
-- $1 row IDs, $2 event IDs.
-- Index: retries_pkey. Locks: the deleted rows.
DELETE FROM {schema}.retries
 WHERE id = ANY ($1::bigint[])
   AND (id, event_id) IN (SELECT * FROM unnest($1::bigint[], $2::uuid[]))
