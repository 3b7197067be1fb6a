-- Called by: Store::acquire. $1 id, $2 name, $3 lease in seconds, $4 version, $5 the fingerprint of its routes, $6 route, $7 the
-- id under which it has stood by, if it has.
-- Returns whether the route is paused.
-- Index: relays_pkey. Locks: the new row, and the old one.
WITH stood_by AS (DELETE FROM {schema}.relays WHERE id = $7)
INSERT INTO {schema}.relays (id, route, name, lease_end, config_fingerprint, version, supports_pause)
VALUES ($1, $6, $2, clock_timestamp() + make_interval(secs => $3), $5, $4, true)
RETURNING EXISTS (SELECT FROM {schema}.config_in_force WHERE paused_routes ? $6::text)
