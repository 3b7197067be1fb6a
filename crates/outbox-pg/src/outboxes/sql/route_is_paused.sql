-- Called by: Database::is_paused. $1 a route's name.
-- Index: none (one row). Locks: AccessShareLock.
SELECT EXISTS (SELECT FROM {schema}.config_in_force WHERE paused_routes ? $1 OR paused_routes @? '$.*.cutover')
