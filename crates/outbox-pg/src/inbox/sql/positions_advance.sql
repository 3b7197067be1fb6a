-- Called by: queue_store.sql and positions_check.sql, as {advance}, after a subquery `locked` that holds the queue's
-- lock. Advances the positions of subscription {id}, named {name}, over the spans in the arrays {partitions}, {froms}
-- and {untils}. If `behind` has a row, it changes nothing, and the caller must store nothing. $1 the queue's schema.
--
-- A span may start beyond its stored position, because 0.1.4 stores none, skipped batches commit nothing, and an
-- operator can move the broker's position. That is refused only if the database may have lost commits:
-- - The row was written by another `server`. That changes with every restart, failover and restore.
-- - A refusal has shown that messages are missing, up to `missing_until`.
-- - Either was true in the last five minutes. Other replicas may still acknowledge what the old server stored.
--
-- The snapshot may be older than the lock. That can only cause a needless refusal.
-- Index: positions_pkey. Locks: the changed rows.
spans AS MATERIALIZED (
  SELECT s.partition, s.first::numeric[], s.until::numeric[], here.server, p.stored_until, p.seen_at,
         p.server <> here.server OR p.stored_until < p.missing_until AS is_recovering, p.strict_until
    FROM locked,
         (SELECT concat_ws(' ', extract(epoch FROM pg_postmaster_start_time()), oid,
                           format('%I.positions', $1::text)::regclass::oid) AS server
            FROM pg_database WHERE datname = current_database()) AS here,
         unnest({partitions}::text[], {froms}::text[], {untils}::text[]) AS s (partition, first, until)
    LEFT JOIN {schema}.positions AS p ON p.subscription_id = {id} AND p.partition = s.partition
), behind AS MATERIALIZED (
  SELECT partition, first FROM spans WHERE first > stored_until AND (is_recovering OR strict_until > now())
), advanced AS (
  INSERT INTO {schema}.positions AS p (subscription_id, partition, subscription, stored_until, server, strict_until)
  SELECT {id}, partition, {name}, until, server, CASE WHEN is_recovering THEN now() + interval '5 minutes' END
    FROM spans
   WHERE NOT EXISTS (SELECT FROM behind)
     AND (stored_until IS NULL OR stored_until < until OR is_recovering OR seen_at < now() - interval '1 day')
      ON CONFLICT (subscription_id, partition) DO UPDATE
     SET stored_until = greatest(p.stored_until, excluded.stored_until), server = excluded.server,
         strict_until = greatest(p.strict_until, excluded.strict_until), seen_at = now()
)
