-- Called by: Target::saved_failure. Returns the error stored in the oldest record of table $1, if that record is at
-- least $2 seconds old and so still has to be cleaned up.
-- Index: capture_copied_pkey. Locks: none.
SELECT failure FROM {schema}.capture_copied
 WHERE source = $1::oid AND copied_at <= now() - make_interval(secs => $2)
 ORDER BY copied_at, id LIMIT 1
