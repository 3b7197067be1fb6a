-- Called by: routes::list. Returns the route, reason, actor and time in microseconds of each pause.
-- Index: none (one row). Locks: AccessShareLock.
SELECT p.key, coalesce(p.value->>'reason', ''), coalesce(p.value->>'actor', ''), coalesce((p.value->>'at')::bigint, 0)
  FROM {schema}.config_in_force AS c, jsonb_each(c.paused_routes) AS p
 ORDER BY p.key
