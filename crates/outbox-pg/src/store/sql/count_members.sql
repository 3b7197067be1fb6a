-- Called by: Store::acquire and Store::take_more, after lock_config.sql. Counts the active members that have this
-- relay's route and configuration fingerprint. The second column counts those that joined before this relay. It is NULL
-- until this relay becomes active, which renew.sql decides.
-- $1 owner ID.
-- Index: none (one row per relay and route). Locks: AccessShareLock.
SELECT count(other.id),
       CASE WHEN own.shares_until IS NOT NULL
            THEN count(*) FILTER (WHERE (other.started_at, other.id) < (own.started_at, own.id)) END
  FROM {schema}.relays AS own
  LEFT JOIN {schema}.relays AS other
    ON other.route = own.route AND other.config_fingerprint = own.config_fingerprint
   AND CASE WHEN other.id = own.id THEN own.shares_until IS NOT NULL
            ELSE other.shares_until >= clock_timestamp() AND other.lease_end >= clock_timestamp() END
 WHERE own.id = $1
 GROUP BY own.id
