-- Called by: routes::list. Returns the route, reason, actor and time in microseconds of each pause.
-- Index: none (one row). Locks: AccessShareLock.
SELECT p.key AS route, coalesce(p.value->>'reason', '') AS reason, coalesce(p.value->>'actor', '') AS actor,
       coalesce((p.value->>'at')::bigint, 0) AS since, p.value ? 'cutover' AS is_cutover
  FROM {schema}.config_in_force AS c, jsonb_each(c.paused_routes) AS p
 ORDER BY p.key
