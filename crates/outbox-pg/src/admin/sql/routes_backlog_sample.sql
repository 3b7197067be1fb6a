-- Called by: routes::estimate_backlog. Estimates, by type, the pending events between the $1 / 2 oldest and newest ones,
-- which routes_backlog.sql counts. Reads a random sample of about $2 pages of schema $3's table. The last column is
-- whether that was the whole table.
-- Index: events_pkey for the bounds. Locks: AccessShareLock.
WITH sample AS MATERIALIZED (
  SELECT least(100, 100.0 * $2 * current_setting('block_size')::int / greatest(pg_relation_size(c.oid), 1))::real AS percent
    FROM pg_class AS c
   WHERE c.relname = 'events' AND c.relnamespace = (SELECT oid FROM pg_namespace WHERE nspname = $3)
)
SELECT convert_to(aggregate_type, target), convert_to(event_type, target),
       round(count(*) * 100 / (SELECT percent::float8 FROM sample))::bigint, (SELECT percent = 100 FROM sample)
  FROM {schema}.events TABLESAMPLE SYSTEM ((SELECT percent FROM sample)) REPEATABLE (0),
       (SELECT CASE getdatabaseencoding() WHEN 'SQL_ASCII' THEN 'SQL_ASCII' ELSE 'UTF8' END::name AS target) AS encoding
 WHERE id > (SELECT id FROM {schema}.events ORDER BY id OFFSET $1 / 2 - 1 LIMIT 1)
   AND id < (SELECT id FROM {schema}.events ORDER BY id DESC OFFSET $1 / 2 - 1 LIMIT 1)
 GROUP BY aggregate_type, event_type, target
