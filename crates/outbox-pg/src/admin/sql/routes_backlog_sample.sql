-- Called by: routes::estimate_backlog. Estimates the number of pending events of each type in the middle of the table,
-- which routes_backlog.sql does not count. Reads a random sample of pages. The last column is whether the sample was
-- the whole table.
-- $1 the number of events that routes_backlog.sql counts, half at each end, $2 pages to sample, $3 schema.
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
