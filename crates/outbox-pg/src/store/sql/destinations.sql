-- Called by: Destinations::read, and by Store::acquire and Store::take_more after lock_config.sql. Returns the active
-- and the delivered routes, with each relay that owns a bucket. Without such a relay, it returns one row with a null ID.
-- The state is text, because JSON operators fail on escapes that the database encoding cannot represent.
-- $1 whether to include expired leases.
-- Index: relays_pkey. Locks: AccessShareLock.
SELECT c.routes::text, c.delivered_routes, r.id, r.route, r.config_fingerprint, r.condition::text AS state
  FROM {schema}.config_in_force AS c
  LEFT JOIN {schema}.relays AS r
    ON r.id = ANY (ARRAY(SELECT DISTINCT owner FROM {schema}.buckets)) AND ($1 OR r.lease_end >= clock_timestamp())
