-- Called by: Store::acquire. Returns whether the bucket rows of route $1 exist.
-- Index: buckets_pkey. Locks: AccessShareLock.
SELECT EXISTS (SELECT FROM {schema}.buckets WHERE route = $1 AND bucket = 63)
