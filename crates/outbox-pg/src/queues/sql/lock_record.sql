-- Called by: Queues::close_empty. Excludes acquisitions, and returns whether the routes with fingerprint $1 are active.
-- Index: none (one row). Locks: the config_in_force row, FOR UPDATE.
SELECT split_part(fingerprint, ' ', 1) IS NOT DISTINCT FROM $1 FROM {schema}.config_in_force FOR UPDATE
