-- Called by: status::pending. Returns the number of pending events, capped at $2 + 1; the statistics estimate, for use
-- above that cap; and the first event's ID and age in microseconds, measured from the start of its transaction.
-- $1 start ID (exclusive), $2 count limit, $3 schema.
-- Index: events_pkey. Reads at most $2 + 1 live rows, but passes once over any unvacuumed dead rows before them, of
-- which there can be millions. The count needs only the index once vacuum has passed, as behind a blocked event.
-- Locks: AccessShareLock.
WITH capped AS MATERIALIZED (
  SELECT id FROM {schema}.events WHERE id > $1 ORDER BY id LIMIT $2 + 1
)
SELECT counted.n AS counted, greatest(pg_stat_get_live_tuples(c.oid), counted.n) AS estimated, first.id, first.age
  FROM pg_class AS c
 CROSS JOIN (SELECT count(*) AS n FROM capped) AS counted
  LEFT JOIN (SELECT id, greatest(extract(epoch FROM clock_timestamp() - created_at) * 1000000, 0)::bigint AS age
               FROM {schema}.events WHERE id = (SELECT min(id) FROM capped)) AS first ON true
 WHERE c.relname = 'events' AND c.relnamespace = (SELECT oid FROM pg_namespace WHERE nspname = $3)
