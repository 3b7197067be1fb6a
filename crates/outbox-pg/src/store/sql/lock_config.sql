-- Called by: Store::acquire and Store::take_more, first in the acquisition's transaction. Serializes all acquisitions.
-- $1 this relay's routes as JSON, followed by their queues.
-- Returns the active fingerprint, the active routes, the fingerprint of $1 and the pauses.
--
-- `tables` is never run. Naming the tables locks them here, at once and in the order in which a TRUNCATE of all tables
-- usually does. If a later statement had to wait for one, PostgreSQL could abort that TRUNCATE as a deadlock.
--
-- Index: none (one row). Locks: the config_in_force row, FOR UPDATE, for the few statements until commit.
WITH tables AS (SELECT FROM {schema}.buckets, {schema}.config_in_force, {schema}.relays)
SELECT fingerprint AS active_fingerprint, routes::text AS active_routes_json,
       encode(sha256(convert_to($1::text, 'UTF8')), 'hex') AS our_fingerprint, paused_routes::text AS pauses_json
  FROM {schema}.config_in_force FOR UPDATE
