-- Called by: directory::local_queues. Returns the schemas of consumers' local queues, without those of their destinations.
-- Index: catalogs only. Locks: none.
WITH outboxes AS MATERIALIZED (
  SELECT n.nspname::text AS name
    FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = c.relnamespace
   WHERE c.relname = 'config_in_force' AND starts_with(n.nspname::text, 'consumer_')
)
SELECT name FROM outboxes AS o
 WHERE NOT EXISTS (SELECT FROM outboxes WHERE starts_with(o.name, name || '_queue_'))
 ORDER BY name
