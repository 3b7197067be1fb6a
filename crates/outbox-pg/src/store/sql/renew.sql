-- Called by: Store::renew. Extends a lease and returns the figures for rebalancing. Returns no row if another relay has
-- deleted the lease.
-- $1 owner ID, $2 lease in seconds, $3 the buckets that the relay knows it owns, $4 its condition as JSON, for
-- operators, $5 the digest of its destination.
--
-- Result columns:
-- 1. The number of live relays on the route.
-- 2. The number of active members, counted as in count_members.sql.
-- 3. The number of active members older than this relay, or NULL while this relay is new.
-- 4. The number of buckets that this relay could acquire, selected as in take_buckets.sql.
-- 5. Whether a live relay has a different destination.
-- 6. Whether the route is paused.
--
-- A relay is new for the first third of its lease. Each later renewal makes it active for half a lease, and it renews
-- at least three times per lease. A crash-looping relay therefore never takes a share from the others.
-- The digest is matched as text, because JSON operators fail on escapes that the database encoding cannot represent.
--
-- Index: relays_pkey, buckets_pkey (64 rows). Locks: the relay's row.
WITH own AS (
  UPDATE {schema}.relays
     SET lease_end = clock_timestamp() + make_interval(secs => $2), renewed_at = clock_timestamp(),
         condition = $4::text::json,
         shares_until = CASE WHEN shares_until IS NOT NULL
                               OR clock_timestamp() >= started_at + make_interval(secs => $2 / 3)
                             THEN clock_timestamp() + make_interval(secs => $2 / 2) END
   WHERE id = $1
  RETURNING id, route, config_fingerprint, started_at, shares_until
), others AS (
  SELECT other.shares_until >= clock_timestamp() AS shares,
         (other.started_at, other.id) < (own.started_at, own.id) AS is_before,
         substring(other.condition::text FROM '^."destination":"([0-9a-f]+)"') <> $5::text AS differs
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
               WHEN true THEN b.bucket <> ALL ($3::smallint[])
               ELSE NOT EXISTS (SELECT FROM {schema}.relays AS r
                                 WHERE r.id = b.owner AND r.lease_end >= clock_timestamp()) END),
       EXISTS (SELECT FROM others WHERE differs),
       EXISTS (SELECT FROM {schema}.config_in_force WHERE paused_routes ? own.route)
  FROM own
