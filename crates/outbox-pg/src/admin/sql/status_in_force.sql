-- Called by: status::status. Returns the fingerprint of the active routes, or NULL before the first relay has run.
-- A second word marks routes that wait for a queue.
-- Index: none (one row). Locks: AccessShareLock.
SELECT split_part(fingerprint, ' ', 1) FROM {schema}.config_in_force
