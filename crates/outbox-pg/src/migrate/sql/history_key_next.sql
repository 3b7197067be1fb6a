-- Called by: history_key::build_indexes. Returns the statement that brings a large history partition of schema $1 closer to
-- having a valid index for each key that a migration will add, and whether another session is already building one.
-- Returns no row if none is needed. An interrupted build leaves an invalid index, which must be dropped first.
-- The migration history_key takes the index PARTITION_pkey, and partition_keys then replaces it with PARTITION_own_key.
-- Index: catalogs only. Locks: AccessShareLock on the partitions.
SELECT CASE WHEN key.oid IS NULL
            THEN format('CREATE UNIQUE INDEX CONCURRENTLY %I ON %I.%I (id, event_id, published_at)',
                        part.relname || suffix, n.nspname, part.relname)
            ELSE format('DROP INDEX CONCURRENTLY %I.%I', n.nspname, key.relname) END AS statement,
       EXISTS (SELECT FROM pg_stat_progress_create_index WHERE datname = current_database() AND relid = part.oid)
         AS is_being_built
  FROM pg_namespace AS n
  JOIN pg_class AS history ON history.relnamespace = n.oid AND history.relname = 'history'
  JOIN pg_partitioned_table AS partitioned ON partitioned.partrelid = history.oid
  JOIN pg_inherits AS i ON i.inhparent = history.oid
  JOIN pg_class AS part ON part.oid = i.inhrelid
 CROSS JOIN unnest(ARRAY['_pkey', '_own_key']) AS suffix
  LEFT JOIN pg_class AS key ON key.relnamespace = n.oid AND key.relname = part.relname || suffix
 WHERE n.nspname = $1
   AND EXISTS (SELECT FROM pg_proc WHERE pronamespace = n.oid AND proname = 'extend_history')
   AND NOT EXISTS (SELECT FROM pg_constraint WHERE conrelid = partitioned.partdefid AND contype = 'p' AND conparentid = 0)
   AND (suffix = '_own_key' OR NOT EXISTS (SELECT FROM pg_index WHERE indrelid = history.oid AND indisprimary))
   AND NOT EXISTS (SELECT FROM pg_index WHERE indexrelid = key.oid AND indisvalid)
   AND CASE WHEN part.relkind = 'r' THEN pg_relation_size(part.oid) > 32 * 1024 * 1024 END
 ORDER BY part.relname, suffix = '_own_key'
 LIMIT 1
