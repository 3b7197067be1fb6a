-- Called by: routes::pause. Pauses a route, unless an operator already has. An inherited pause is replaced, so that it
-- outlasts the one that it came from. $1 route, $2 reason, $3 actor.
-- Index: none (one row). Locks: the row, which relays also lock while they acquire buckets.
UPDATE {schema}.config_in_force
   SET paused_routes = paused_routes || jsonb_build_object($1::text, jsonb_build_object(
         'reason', $2::text, 'actor', coalesce($3::text, session_user::text),
         'at', (extract(epoch FROM clock_timestamp()) * 1000000)::bigint))
 WHERE NOT paused_routes ? $1::text OR paused_routes -> $1::text ? 'from'
