-- Called by: events::discard and events::count_undelivered. The id $2 rows above $1; no row if fewer remain.
-- Index: events_pkey. Locks: AccessShareLock.
SELECT id FROM {schema}.events WHERE id > $1 ORDER BY id OFFSET $2::bigint - 1 LIMIT 1
