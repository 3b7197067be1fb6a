-- Called by: catalog::find. Resolves $1 as `schema.table` or `table`, without case folding or quotes.
-- Index: catalogs only. Locks: none.
SELECT c.oid::int8
  FROM pg_catalog.pg_class AS c JOIN pg_catalog.pg_namespace AS n ON n.oid = c.relnamespace
 WHERE n.nspname || '.' || c.relname = $1::text OR (c.relname::text = $1::text AND pg_catalog.pg_table_is_visible(c.oid))
 ORDER BY c.relname::text = $1::text
 LIMIT 1
