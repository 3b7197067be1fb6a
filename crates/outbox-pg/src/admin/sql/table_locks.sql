-- Called by: table_locks::read. Returns each lock that keeps a relay from writing to a table of schema $1, with its
-- transaction and its process, which is NULL for a prepared transaction. A lock that is only awaited blocks writers too.
-- Index: none; reads system views. Locks: none.
SELECT DISTINCT root.relname::text AS "table", l.virtualtransaction AS transaction, l.pid
  FROM pg_locks AS l
  JOIN pg_class AS root ON root.oid = coalesce(pg_partition_root(l.relation), l.relation)
  JOIN pg_namespace AS n ON n.oid = root.relnamespace
 WHERE l.locktype = 'relation' AND l.database = (SELECT oid FROM pg_database WHERE datname = current_database())
   AND l.mode IN ('ShareLock', 'ShareRowExclusiveLock', 'ExclusiveLock', 'AccessExclusiveLock')
   AND n.nspname = $1
   AND root.relname IN ('events', 'retries', 'dead_letters', 'history', 'scheduled', 'relays', 'buckets', 'config_in_force')
 ORDER BY 1, 3
