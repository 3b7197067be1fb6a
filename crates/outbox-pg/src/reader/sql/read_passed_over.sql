-- Called by: Lane::read, in the snapshot of a filtered forward read. Returns the highest ID of each unwanted key in the
-- scanned range. $1 lower bound (exclusive), $2 upper bound (inclusive), $3 the unwanted keys.
-- Index: events_pkey from $1 to $2. Locks: AccessShareLock.
--
-- Unwanted keys have many events, so the last rows usually include all of them. The whole range is scanned only if not.
WITH tail AS MATERIALIZED (
    SELECT key, max(id) AS id
      FROM (SELECT id, hashtextextended(aggregate_id, hashtextextended(aggregate_type, 0)) AS key
              FROM {schema}.events
             WHERE id > $1 AND id <= $2
             ORDER BY id DESC
             LIMIT 1000) AS passed
     WHERE key = ANY ($3::bigint[])
     GROUP BY key
)
SELECT key, id FROM tail
 UNION ALL
SELECT key, max(id)
  FROM (SELECT id, hashtextextended(aggregate_id, hashtextextended(aggregate_type, 0)) AS key
          FROM {schema}.events
         WHERE id > $1 AND id <= $2) AS passed
 WHERE (SELECT count(*) FROM tail) < cardinality($3::bigint[])
   AND key = ANY ($3::bigint[]) AND key <> ALL (ARRAY(SELECT key FROM tail))
 GROUP BY key
