-- Called by: Replicas::release. $1 the replica.
-- Index: the primary key. Locks: that row.
DELETE FROM {schema}.replicas WHERE id = $1
