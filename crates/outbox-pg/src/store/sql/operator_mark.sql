-- Called by: Store::operator_mark. Returns the ID of the transaction that last wrote the row, which
-- operator_signal.sql does after each retry or skip.
-- Index: none (one row). Locks: AccessShareLock.
SELECT xmin::text::bigint AS mark FROM {schema}.config_in_force
