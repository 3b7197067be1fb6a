-- Called by: Replicas::predecessors. $1 the schema of a local queue, $2 its consumer, $3 one of its subscriptions, $4 the
-- seconds for which a silent replica counts. Finds the other schemas whose latest claim has that subscription. Returns a
-- row for each of them, and for each queue of their destinations.
-- Index: catalogs only; the table has two rows per recent replica. Locks: none.
WITH latest AS MATERIALIZED ( -- in other rows, `consumer` is not an array
  SELECT DISTINCT ON (subscription) substr(subscription, length('schema:') + 1) AS schema, consumer::text[] AS identity
    FROM {schema}.replicas WHERE starts_with(subscription, 'schema:')
   ORDER BY subscription, seen_at DESC
)
SELECT identity[1], latest.schema, n.nspname::text,
       EXISTS (SELECT FROM {schema}.replicas
                WHERE subscription = $3 AND consumer <> $2 AND seen_at >= now() - make_interval(secs => $4))
  FROM latest JOIN pg_namespace AS n ON n.nspname = latest.schema OR starts_with(n.nspname, latest.schema || '_queue_')
 WHERE $1 NOT IN (latest.schema, n.nspname::text) AND $3 = ANY (identity[2:])
   AND EXISTS (SELECT FROM pg_class WHERE relname = 'events' AND relnamespace = n.oid)
 ORDER BY n.nspname
