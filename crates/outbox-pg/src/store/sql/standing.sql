-- Called by: Store::acquire and Store::take_more, behind lock_ownership.sql. $1 id. How many relays share the route with the
-- same routes, and how many of them come before this one, the oldest first; null while this one is new.
-- Index: none (one row for each live relay). Locks: AccessShareLock.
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
