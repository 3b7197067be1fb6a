-- Called by: Row::schemas. Lists the schemas that can hold an outbox.
-- Index: none; reads pg_namespace. Locks: none.
SELECT nspname AS name FROM pg_catalog.pg_namespace WHERE nspname !~ '^pg_' AND nspname <> 'information_schema'
