-- Called by: routes::resume. Removes the pause of route $1.
-- Index: none (one row). Locks: the row, which relays also lock while they acquire buckets.
UPDATE {schema}.config_in_force SET paused_routes = paused_routes - $1::text WHERE paused_routes ? $1::text
