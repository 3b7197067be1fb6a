-- Called by: Lane::read, in the snapshot of read_keys.sql. Returns the last scanned ID if that statement reached its
-- scan limit, and otherwise no row. $1 lower bound (exclusive), $2 upper bound (inclusive), $3 the scan limit minus 1.
-- Index: events_pkey. Locks: AccessShareLock.
SELECT id FROM {schema}.events WHERE id > $1 AND id <= $2 ORDER BY id OFFSET $3 LIMIT 1
