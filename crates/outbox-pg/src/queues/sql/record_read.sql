-- Called by: Record::read. Selects every column, because `queues` exists only once a queue has been set up.
-- Index: none (one row). Locks: AccessShareLock.
SELECT * FROM {schema}.config_in_force
