-- Called by: check::facts. Returns whether the single row of config_in_force is missing.
-- Index: none (one row). Locks: AccessShareLock.
SELECT NOT EXISTS (SELECT FROM {schema}.config_in_force)
