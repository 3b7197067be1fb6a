-- Called by: Store::acquire, behind lock_ownership.sql, while relays with other routes are at work: so operators see who
-- waits. $1 id, $2 name, $3 lease in seconds, $4 version, $5 the fingerprint of its routes, $6 route, $7 its condition.
-- It is called about once a second and writes three times in a lease. Who waits owns nothing and shares nothing.
-- Index: relays_pkey. Locks: the row, which is nobody else's.
INSERT INTO {schema}.relays AS r
       (id, route, name, lease_end, config_fingerprint, version, condition, renewed_at, supports_pause)
VALUES ($1, $6, $2, clock_timestamp() + make_interval(secs => $3), $5, $4, $7::text::json, clock_timestamp(), true)
ON CONFLICT (id) DO UPDATE
   SET lease_end = excluded.lease_end, config_fingerprint = excluded.config_fingerprint,
       condition = excluded.condition, renewed_at = excluded.renewed_at
 WHERE r.renewed_at < excluded.renewed_at - make_interval(secs => $3 / 3)
    OR r.config_fingerprint <> excluded.config_fingerprint
