-- Called by: migrate::up, migrate::down and migrate::status. Returns whether schema $1 and its _sqlx_migrations table
-- exist.
-- Index: catalogs only. Locks: none.
SELECT EXISTS (SELECT FROM pg_namespace WHERE nspname = $1) AS has_schema,
       EXISTS (SELECT FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = c.relnamespace
                WHERE n.nspname = $1 AND c.relname = '_sqlx_migrations') AS has_table
