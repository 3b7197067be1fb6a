-- Called by: queue_store.sql and positions_pass.sql, as {advance}, after a subquery `locked` that holds the queue's
-- lock. Advances the positions of subscription {id} over the spans in the arrays {partitions}, {logs}, {froms} and
-- {untils}, provided that each continues its position in the same log. Otherwise `behind` has a row, nothing changes,
-- and the caller must store nothing.
--
-- The snapshot may be older than the lock, so the update repeats the condition. The unqualified `log` is the
-- position's, or the span's own if the table lacks that column.
-- Index: positions_pkey. Locks: the changed rows.
spans AS MATERIALIZED (
  SELECT partition, log, first::numeric[], until::numeric[]
    FROM locked,
         unnest({partitions}::text[], {logs}::text[], {froms}::text[], {untils}::text[]) AS s (partition, log, first, until)
), behind AS MATERIALIZED (
  SELECT FROM spans AS s WHERE NOT EXISTS (
    SELECT FROM {schema}.positions AS p
     WHERE p.subscription_id = {id} AND p.partition = s.partition
       AND s.first <= p.stored_until AND (log = s.log) IS NOT FALSE)
), advanced AS (
  UPDATE {schema}.positions AS p SET stored_until = s.until, seen_at = now()
    FROM spans AS s
   WHERE NOT EXISTS (SELECT FROM behind) AND p.stored_until < s.until
     AND p.subscription_id = {id} AND p.partition = s.partition
     AND s.first <= p.stored_until AND (SELECT log = s.log FROM (SELECT p.*) AS own) IS NOT FALSE
)
