-- Called by: routes::list. Returns the active routes, or NULL before the first relay has run.
-- Index: none (one row). Locks: AccessShareLock.
SELECT routes::text FROM {schema}.config_in_force
