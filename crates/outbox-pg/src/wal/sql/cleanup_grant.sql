-- Called by: cleanup::setup_sql, for each table with a retention. Part of setup.sql. Lets the relay delete rows by key.
-- Locks: none.
GRANT USAGE ON SCHEMA {table_schema} TO {relay_role};
GRANT SELECT ({key}), DELETE ON {table} TO {relay_role};
