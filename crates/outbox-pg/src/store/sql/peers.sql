-- Called by: Store::renew, while this relay has a fault. Lists the relays that might deliver instead: those on its route
-- with the same configuration, and each route of those with a different one. A relay that has used half of its lease
-- without renewing is left out. $1 owner ID.
-- Returns a label if the configuration differs, whether the relay owns buckets, and its condition.
-- Index: relays_pkey, buckets_pkey. Locks: AccessShareLock.
SELECT CASE WHEN other.config_fingerprint <> own.config_fingerprint THEN other.config_fingerprint || other.name END,
       EXISTS (SELECT FROM {schema}.buckets AS b WHERE b.route = other.route AND b.owner = other.id),
       other.condition::text
  FROM {schema}.relays AS own
  JOIN {schema}.relays AS other
    ON other.id <> own.id AND (other.route = own.route OR other.config_fingerprint <> own.config_fingerprint)
 WHERE own.id = $1
   AND other.lease_end - clock_timestamp() >= clock_timestamp() - coalesce(other.renewed_at, other.started_at)
