-- Called by: Inbox::create. Returns whether schema $1 and its inbox table exist.
-- Index: catalogs only. Locks: none.
SELECT EXISTS (SELECT FROM pg_namespace WHERE nspname = $1) AS has_schema,
       EXISTS (SELECT FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = c.relnamespace
                WHERE n.nspname = $1 AND c.relname = 'processed_events') AS has_table
