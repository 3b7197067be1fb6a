-- Called by: check. Whether the row that relays lock is missing. Index: none (one row). Locks: AccessShareLock.
SELECT NOT EXISTS (SELECT FROM {schema}.config_in_force)
