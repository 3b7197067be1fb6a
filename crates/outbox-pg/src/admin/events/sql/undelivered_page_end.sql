-- Called by: events::discard and events::count_undelivered. Returns the last ID of a page of $2 rows above ID $1, or no
-- row if fewer rows remain.
-- Index: events_pkey. Locks: AccessShareLock.
SELECT id FROM {schema}.events WHERE id > $1 ORDER BY id OFFSET $2::bigint - 1 LIMIT 1
