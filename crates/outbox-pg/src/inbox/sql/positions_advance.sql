-- Called by: queue_store.sql and positions_pass.sql, as {advance}, after a subquery `locked` that holds the queue's
-- lock. Advances the positions of subscription {id} over the spans in the arrays {partitions}, {logs}, {froms} and
-- {untils}, provided that each continues its position in the same log. Otherwise `behind` has a row, nothing changes,
-- and the caller must store nothing. `advanced` has each changed partition and its row's new ctid.
--
-- The index leads through every version of a row that vacuum has not removed, so each row is first looked for at its
-- ctid in {hints}. A hint can be missing, or point to another row or to none. IS TRUE keeps the planner from using the
-- index there.
--
-- The snapshot may be older than the lock, so the updates repeat the condition. If another transaction has moved a row
-- since then, only the update by key finds it.
-- Index: positions_pkey, if a hint fails. Locks: the changed rows.
spans AS MATERIALIZED (
  SELECT s.partition, s.log, s.first::numeric[], s.until::numeric[], s.hint::tid,
         coalesce((SELECT p.stored_until FROM {schema}.positions AS p
                    WHERE p.ctid = s.hint::tid AND (p.subscription_id = {id} AND p.partition = s.partition) IS TRUE
                      AND (p.log = s.log) IS NOT FALSE),
                  (SELECT p.stored_until FROM {schema}.positions AS p
                    WHERE p.subscription_id = {id} AND p.partition = s.partition
                      AND (p.log = s.log) IS NOT FALSE)) AS position
    FROM locked,
         unnest({partitions}::text[], {logs}::text[], {froms}::text[], {untils}::text[], {hints}::text[])
         AS s (partition, log, first, until, hint)
), behind AS MATERIALIZED (
  SELECT FROM spans WHERE (first <= position) IS NOT TRUE
), ahead AS MATERIALIZED (
  SELECT * FROM spans WHERE NOT EXISTS (SELECT FROM behind) AND position < until
), by_hint AS (
  {by_hint}
), missed AS MATERIALIZED (
  SELECT * FROM ahead WHERE partition NOT IN (SELECT partition FROM by_hint)
), by_key AS (
  UPDATE {schema}.positions AS p SET stored_until = s.until, seen_at = now()
    FROM missed AS s
   WHERE EXISTS (SELECT FROM missed) AND p.subscription_id = {id} AND p.partition = s.partition
     AND p.stored_until < s.until AND s.first <= p.stored_until
     AND (p.log = s.log) IS NOT FALSE
  RETURNING p.partition, p.ctid AS place
), advanced AS MATERIALIZED (
  TABLE by_hint UNION ALL TABLE by_key
)
