-- Called by: Store::renew, after renew.sql. Returns the figures for rebalancing.
-- $1 owner ID, $2 the buckets that the relay knows it owns, $3 the digest of its destination.
--
-- Result columns:
-- 1. The number of live relays on the route.
-- 2. The number of active members, counted as in count_members.sql.
-- 3. The number of active members older than this relay, or NULL while this relay is new.
-- 4. The number of buckets that this relay could acquire, selected as in take_buckets.sql.
-- 5. Whether a live relay has a different destination.
-- 6. Whether a live relay reports a fault.
--
-- The condition is matched as text, because JSON operators fail on escapes that the database encoding cannot represent.
--
-- Index: relays_pkey, buckets_pkey (64 rows). Locks: AccessShareLock.
WITH own AS (
  SELECT id, route, config_fingerprint, started_at, shares_until FROM {schema}.relays WHERE id = $1
), others AS (
  SELECT other.shares_until >= clock_timestamp() AS shares,
         (other.started_at, other.id) < (own.started_at, own.id) AS is_before,
         substring(other.condition::text FROM '^."destination":"([0-9a-f]+)"') <> $3::text AS differs,
         strpos(other.condition::text, '"fault":"') > 0 AS fails
    FROM own JOIN {schema}.relays AS other
      ON other.route = own.route AND other.config_fingerprint = own.config_fingerprint AND other.id <> own.id
   WHERE other.lease_end >= clock_timestamp()
)
SELECT (SELECT count(*) + 1 FROM others),
       (SELECT count(*) FILTER (WHERE shares) FROM others) + (own.shares_until IS NOT NULL)::int,
       CASE WHEN own.shares_until IS NOT NULL THEN (SELECT count(*) FILTER (WHERE shares AND is_before) FROM others) END,
       (SELECT count(*) FROM {schema}.buckets AS b
         WHERE b.route = own.route
           AND CASE b.owner = own.id
               WHEN true THEN b.bucket <> ALL ($2::smallint[])
               ELSE NOT EXISTS (SELECT FROM {schema}.relays AS r
                                 WHERE r.id = b.owner AND r.lease_end >= clock_timestamp()) END),
       EXISTS (SELECT FROM others WHERE differs),
       EXISTS (SELECT FROM others WHERE fails)
  FROM own
