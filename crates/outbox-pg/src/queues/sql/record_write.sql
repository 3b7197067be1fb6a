-- Called by: Record::write, after lock_config.sql. $1 the record as JSON, $2 the fingerprint of the active routes.
-- Index: none (one row). Locks: the row, already locked.
UPDATE {schema}.config_in_force SET queues = $1, fingerprint = $2
