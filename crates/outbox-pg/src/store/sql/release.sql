-- Called by: Store::release, and an acquisition that evicts a printing relay. Ends a lease cleanly: frees its buckets,
-- resets their crash counts and deletes its row.
-- $1 route, $2 owner.
-- Index: buckets_pkey, relays_pkey. Locks: rows of buckets, then the relay's row. The always-true count(*) condition
-- forces that order.
WITH given_back AS (
  UPDATE {schema}.buckets SET owner = NULL, deaths = 0 WHERE route = $1 AND owner = $2 RETURNING bucket
)
DELETE FROM {schema}.relays WHERE (SELECT count(*) FROM given_back) >= 0 AND id = $2
