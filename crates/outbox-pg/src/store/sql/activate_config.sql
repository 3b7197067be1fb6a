-- Called by: Store::acquire and Store::take_more, after lock_config.sql and other_config_active.sql. Makes this relay's
-- routes the active configuration.
-- $1 fingerprint, $2 routes as JSON, $3 the pauses as JSON, or NULL to keep them.
-- Index: none (one row). Locks: the config_in_force row, already locked.
UPDATE {schema}.config_in_force
   SET fingerprint = $1, routes = $2::text::json, paused_routes = coalesce($3::text::jsonb, paused_routes),
       changed_at = clock_timestamp()
