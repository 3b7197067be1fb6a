-- Called by: routes::estimate_backlog. Estimates the number of pending events of each type in the middle of the table,
-- which routes_backlog.sql does not count. Reads evenly spaced pages rather than random ones, because the events of a
-- type often arrive in a burst. The age is as in routes_backlog.sql, and the last column is whether the sample was the
-- whole table.
-- OFFSET 0 keeps the subquery separate, so that each page is read by a TID range scan whatever the statistics say.
-- $1 the number of events that routes_backlog.sql counts, half at each end, $2 pages to sample, $3 schema.
-- Index: events_pkey for the bounds. Locks: AccessShareLock.
WITH size AS MATERIALIZED (
  SELECT pages, least(pages, $2) AS sampled
    FROM pg_class AS c, LATERAL (SELECT pg_relation_size(c.oid) / current_setting('block_size')::int AS pages) AS p
   WHERE c.relname = 'events' AND c.relnamespace = (SELECT oid FROM pg_namespace WHERE nspname = $3)
), sample AS MATERIALIZED (
  SELECT n * pages / sampled AS page FROM size, generate_series(0, sampled - 1) AS n
)
SELECT convert_to(aggregate_type, target) AS aggregate_type_bytes, convert_to(event_type, target) AS event_type_bytes,
       count(*) * (SELECT pages FROM size) / (SELECT sampled FROM size) AS events,
       greatest(extract(epoch FROM now()) - extract(epoch FROM min(created_at) FILTER (
         WHERE isfinite(created_at) AND (aggregate_type, aggregate_id) NOT IN (
                SELECT aggregate_type, aggregate_id FROM {schema}.retries
                 WHERE blocked OR next_attempt_at > now() - interval '1 minute'
                 LIMIT $1))), 0)::bigint * 1000000 AS waited,
       (SELECT sampled = pages FROM size) AS is_whole_table
  FROM sample,
       LATERAL (SELECT id, aggregate_type, aggregate_id, event_type, created_at FROM {schema}.events
                 WHERE ctid > format('(%s,0)', page)::tid AND ctid < format('(%s,0)', page + 1)::tid OFFSET 0) AS event,
       (SELECT CASE getdatabaseencoding() WHEN 'SQL_ASCII' THEN 'SQL_ASCII' ELSE 'UTF8' END::name AS target) AS encoding
 WHERE id > (SELECT id FROM {schema}.events ORDER BY id OFFSET $1 / 2 - 1 LIMIT 1)
   AND id < (SELECT id FROM {schema}.events ORDER BY id DESC OFFSET $1 / 2 - 1 LIMIT 1)
 GROUP BY aggregate_type, event_type, target
