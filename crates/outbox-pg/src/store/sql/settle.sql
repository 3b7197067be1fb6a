-- Called by: Store::settle. Deletes acknowledged events. This is correct under any owner, so it needs no token.
-- $1 row IDs, $2 event IDs. Both must match, because a row ID can be reused after a restore.
-- Index: events_pkey. Locks: RowExclusiveLock, and the deleted rows in ID order.
DELETE FROM {schema}.events
 WHERE id = ANY ($1::bigint[])
   AND ((id, event_id) IN (SELECT * FROM unnest($1::bigint[], $2::uuid[]))) IS TRUE
