-- Called by: Positions::is_unusable. Returns whether schema $1 has a local queue, but no table `positions` with the
-- privileges from migrations_grants.sql. During a restore both are missing, and positions must not be given up then.
-- Index: catalogs only. Locks: none.
SELECT count(*) FILTER (WHERE c.relname = 'events') = 1
   AND count(*) FILTER (WHERE c.relname = 'positions' AND true = ALL (
         SELECT has_table_privilege(c.oid, privilege)
           FROM unnest(ARRAY['SELECT', 'INSERT', 'UPDATE', 'DELETE']) AS privilege)) = 0
  FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = c.relnamespace
 WHERE n.nspname = $1 AND c.relname IN ('events', 'positions')
