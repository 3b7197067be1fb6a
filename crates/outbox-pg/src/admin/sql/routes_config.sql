-- Called by: routes::list. The routes in force; null before the first relay has run.
-- Index: none (one row). Locks: AccessShareLock.
SELECT routes::text FROM {schema}.config_in_force
