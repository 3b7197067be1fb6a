-- Called by: Store::acquire and Store::take_more, first in the acquisition's transaction. Serializes all acquisitions.
-- $1 this relay's routes as JSON, followed by their queues.
-- Returns the active fingerprint, the active routes, the fingerprint of $1 and the pauses.
-- Index: none (one row). Locks: the config_in_force row, FOR UPDATE, for the few statements until commit.
SELECT fingerprint, routes::text, encode(sha256(convert_to($1::text, 'UTF8')), 'hex') AS ours, paused_routes::text
  FROM {schema}.config_in_force FOR UPDATE
