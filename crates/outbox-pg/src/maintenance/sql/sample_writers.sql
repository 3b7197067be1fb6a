-- Called by: Sampler. Lists up to $1 transactions that hold RowExclusiveLock on events, with their age in microseconds.
-- The age of another role's session is visible only with pg_read_all_stats. The table is identified by its row type,
-- because its name in a string literal would need a second level of quoting.
-- Index: none; reads system functions, like sample_vacuum.sql. Locks: none.
SELECT l.virtualtransaction::text AS transaction,
       greatest(extract(epoch FROM clock_timestamp() - coalesce(a.xact_start, p.prepared)) * 1000000, 0)::bigint
         AS reported_age
  FROM pg_locks AS l
  LEFT JOIN pg_stat_get_activity(NULL) AS a ON a.pid = l.pid
  LEFT JOIN pg_prepared_xact() AS p
    ON l.pid IS NULL AND p.transaction IN (SELECT x.transactionid FROM pg_locks AS x
                                            WHERE x.pid IS NULL AND x.virtualtransaction = l.virtualtransaction)
 WHERE l.granted AND l.locktype = 'relation' AND l.mode = 'RowExclusiveLock'
   AND l.relation = (SELECT t.typrelid FROM pg_type AS t WHERE t.oid = pg_typeof(NULL::{schema}.events))
   AND l.database = (SELECT oid FROM pg_database WHERE datname = current_database())
 LIMIT $1
