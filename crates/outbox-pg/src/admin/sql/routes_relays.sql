-- Called by: routes::list. Lists the live relays and the buckets that they own. A relay renews after a third of its
-- lease, so it is late once two thirds have passed. It is on standby if its routes are not the active ones.
-- Index: buckets_pkey (64 rows per relay). Locks: AccessShareLock.
SELECT r.route, r.name, r.version, r.condition::text,
       ARRAY(SELECT b.bucket FROM {schema}.buckets AS b WHERE b.route = r.route AND b.owner = r.id) AS buckets,
       (extract(epoch FROM coalesce(r.renewed_at, r.started_at)) * 1000000)::bigint AS renewed,
       clock_timestamp() - coalesce(r.renewed_at, r.started_at) > 2 * (r.lease_end - clock_timestamp()) AS is_late,
       NOT EXISTS (SELECT FROM {schema}.config_in_force AS c
                    WHERE split_part(c.fingerprint, ' ', 1) = r.config_fingerprint) AS has_other_routes, r.id
  FROM {schema}.relays AS r
 WHERE r.lease_end >= clock_timestamp()
 ORDER BY r.route, r.name, r.id
