-- Called by: migrate::up. Returns whether a logical subscription fills the _sqlx_migrations table of schema $1.
-- A disabled one counts too, because it may be enabled again.
-- Index: catalogs only. Locks: none.
SELECT EXISTS (SELECT FROM pg_subscription_rel AS r
                 JOIN pg_class AS c ON c.oid = r.srrelid AND c.relname = '_sqlx_migrations'
                 JOIN pg_namespace AS n ON n.oid = c.relnamespace AND n.nspname = $1)
