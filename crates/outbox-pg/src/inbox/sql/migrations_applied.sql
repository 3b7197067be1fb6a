-- Called by: ConsumerMigrations::pending and Inbox::create. Returns whether table $2 of schema $1 has column $3.
-- Index: catalogs only. Locks: none.
SELECT EXISTS (
  SELECT FROM pg_attribute AS a JOIN pg_class AS c ON c.oid = a.attrelid JOIN pg_namespace AS n ON n.oid = c.relnamespace
   WHERE n.nspname = $1 AND c.relname = $2 AND a.attname = $3)
