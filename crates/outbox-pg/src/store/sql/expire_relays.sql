-- Called by: Store::acquire and Store::take_more, in a transaction that commits before the acquisition begins. Deletes
-- expired leases, which frees their buckets and makes any later renewal find no row. If a renewal is in progress, the
-- DELETE waits for its row lock and, under READ COMMITTED, rechecks the new lease_end.
-- Index: none (one row per relay and route). Locks: the deleted rows.
DELETE FROM {schema}.relays WHERE lease_end < clock_timestamp()
