-- Called by: existing_rows::require_none. Of the tables that $1 names, returns those with any page, in themselves or in
-- a partition, and whether the current role can read all their rows. Needs no privilege.
-- Index: catalogs only. Locks: AccessShareLock on the tables, briefly.
SELECT n.nspname || '.' || c.relname,
       has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(c.oid, 'SELECT') AND NOT row_security_active(c.oid)
  FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = c.relnamespace
 WHERE n.nspname || '.' || c.relname = ANY ($1::text[])
   AND (pg_relation_size(c.oid) > 0 OR EXISTS (SELECT FROM pg_partition_tree(c.oid) WHERE pg_relation_size(relid) > 0))
