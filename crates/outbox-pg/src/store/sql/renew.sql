-- Called by: Store::renew. $1 id, $2 lease in seconds, $3 buckets that it owns, $4 how the route stands with it, as JSON, for
-- operators. No row: another relay has declared this one dead. Besides: how many live relays the route has; as standing.sql
-- counts, how many share it and how many of them come before this one, null while this one is new; and how many buckets it
-- might take, as take_buckets.sql counts.
-- $5 is the digest of its destination; the fifth column tells whether a live relay has another. The digest is matched as text,
-- because JSON operators fail on escapes that the database's encoding lacks.
-- A relay is new for the first third of its lease and seems alive for half of it after a renewal, of which it makes three
-- in that time: one that dies again and again takes no share from the others.
-- The last column tells whether the route is paused.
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
