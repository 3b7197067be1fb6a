-- Called by: Replicas::release. Makes the replica $1 look as if it had been silent for $2 seconds.
-- Index: the primary key. Locks: that row.
UPDATE {schema}.replicas SET seen_at = now() - make_interval(secs => $2) WHERE id = $1
