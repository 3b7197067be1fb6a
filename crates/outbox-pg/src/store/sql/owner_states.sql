-- Called by: Store::acquire and Store::take_more, after lock_config.sql. Returns the state of each relay that owns a
-- bucket of route $1. It is text, because JSON operators fail on escapes that the database encoding cannot represent.
-- Index: buckets_pkey. Locks: AccessShareLock.
SELECT r.condition::text
  FROM {schema}.relays AS r
 WHERE r.route = $1 AND r.condition IS NOT NULL
   AND r.id = ANY (ARRAY(SELECT owner FROM {schema}.buckets WHERE route = $1))
