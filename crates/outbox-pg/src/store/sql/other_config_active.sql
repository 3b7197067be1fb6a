-- Called by: Store::acquire and Store::take_more, after lock_config.sql. Returns whether a relay with different
-- routes owns a bucket, in which case both relays could publish the same event. This is a separate statement so that
-- its snapshot is taken after the lock is granted and includes every earlier acquisition.
-- $1 the fingerprint of this relay's routes.
-- Index: relays_pkey. Locks: AccessShareLock.
SELECT EXISTS (SELECT FROM {schema}.buckets AS b JOIN {schema}.relays AS r ON r.id = b.owner
                WHERE r.config_fingerprint <> $1)
