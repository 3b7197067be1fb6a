-- Called by: Store::acquire and Store::take_more, after destinations.sql. Stores the delivered routes, $1.
-- Index: none (one row). Locks: the config_in_force row, already locked.
UPDATE {schema}.config_in_force SET delivered_routes = $1
