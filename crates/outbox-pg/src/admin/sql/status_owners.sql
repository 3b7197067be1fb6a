-- Called by: status::status. Lists the bucket owners of each route and the live relays without buckets, each with its
-- last reported condition. Unowned buckets of routes that are no longer configured are omitted.
-- Index: none; reads all of buckets (64 rows per route) and relays (one row per relay and route). Locks:
-- AccessShareLock.
SELECT coalesce(b.route, r.route) AS route, coalesce(b.owner, r.id) AS owner, r.name, r.version,
       coalesce(b.buckets, 0) AS buckets, coalesce(b.deaths, 0) AS deaths, r.config_fingerprint, r.condition::text,
       (extract(epoch FROM r.lease_end - clock_timestamp()) * 1000000)::bigint AS lease_left,
       (extract(epoch FROM clock_timestamp() - r.renewed_at) * 1000000)::bigint AS report_age
  FROM (SELECT route, owner, count(*) AS buckets, max(deaths) AS deaths FROM {schema}.buckets GROUP BY route, owner) AS b
  FULL JOIN {schema}.relays AS r ON r.id = b.owner
 WHERE r.lease_end >= clock_timestamp() OR b.owner IS NOT NULL
    OR b.route IN (SELECT coalesce(named.route->>'name', b.route)
                     FROM {schema}.config_in_force AS c LEFT JOIN json_array_elements(c.routes) AS named (route) ON true)
 ORDER BY 1, coalesce(b.buckets, 0) = 0, 2
