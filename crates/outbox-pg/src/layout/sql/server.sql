-- Called by: layout::read_all. Returns the server's version, and each catalog that identifies a product. It must work on
-- products that reject the relay's other statements, so it needs no transaction, setting or parameter.
-- Index: pg_class_relname_nsp_index. Locks: none.
SELECT version()
UNION ALL
SELECT n.nspname::text || '.' || c.relname::text
  FROM pg_catalog.pg_class AS c JOIN pg_catalog.pg_namespace AS n ON n.oid = c.relnamespace
 WHERE c.relname IN ('pg_dist_partition', 'limitless_subclusters', 'iam_pg_role_mappings')
   AND n.nspname IN ('pg_catalog', 'rds_aurora', 'sys')
