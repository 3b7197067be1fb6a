-- Called by: status::status. Returns the fingerprint of the active routes, or NULL before the first relay has run.
-- Index: none (one row). Locks: AccessShareLock.
SELECT fingerprint FROM {schema}.config_in_force
