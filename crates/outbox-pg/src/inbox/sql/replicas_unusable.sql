-- Called by: Replicas::unusable_tables. Returns the tables of schema $1 that are missing, or that lack a privilege from
-- migrations_grants.sql.
-- Index: catalogs only. Locks: none.
SELECT needed.name
  FROM (VALUES ('processed_events', 'INSERT'), ('replicas', 'UPDATE'), ('ordered_by_key', 'INSERT')) AS needed (name, extra)
 WHERE NOT EXISTS (
   SELECT FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = c.relnamespace
    WHERE n.nspname = $1 AND c.relname = needed.name AND has_schema_privilege(n.oid, 'USAGE')
      AND true = ALL (SELECT has_table_privilege(c.oid, privilege)
                        FROM unnest(ARRAY['SELECT', 'INSERT', 'DELETE', needed.extra]) AS privilege))
