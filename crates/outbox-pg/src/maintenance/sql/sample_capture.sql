-- Called by: Sampler. Returns whether this role can read the capture position in schema $1.
-- Index: catalogs only. Locks: none.
SELECT NOT pg_is_in_recovery() AND EXISTS (
  SELECT FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = c.relnamespace
   WHERE n.nspname = $1 AND c.relname = 'capture_position' AND has_table_privilege(c.oid, 'SELECT'))
