-- Called by: ConsumerMigrations::problem. $1 the inbox's schema, $2 the queue's. Returns each privilege of a relay from
-- migrations_grants.sql that this role lacks, as the middle of a GRANT statement.
-- Index: catalogs only. Locks: none.
SELECT format('USAGE ON SCHEMA %I', nspname) FROM pg_namespace
 WHERE nspname IN ($1::text, $2::text) AND NOT has_schema_privilege(oid, 'USAGE')
UNION ALL
SELECT format('%s ON %I.%I', string_agg(privilege, ', ' ORDER BY privilege), n.nspname, c.relname)
  FROM (VALUES ($1::text, 'processed_events', '{SELECT,INSERT,DELETE}'::text[]),
               ($1, 'ordered_by_key', '{SELECT,INSERT,DELETE}'),
               ($1, 'replicas', '{SELECT,INSERT,UPDATE,DELETE}'),
               ($2::text, 'handled_types', '{SELECT,INSERT,UPDATE,DELETE}'),
               ($2, 'positions', '{SELECT,INSERT,UPDATE,DELETE}')) AS needed (home, name, privileges)
  JOIN pg_namespace AS n ON n.nspname = needed.home
  JOIN pg_class AS c ON c.relnamespace = n.oid AND c.relname = needed.name,
       unnest(needed.privileges) AS privilege
 WHERE NOT has_table_privilege(c.oid, privilege)
 GROUP BY n.nspname, c.relname
 ORDER BY 1
