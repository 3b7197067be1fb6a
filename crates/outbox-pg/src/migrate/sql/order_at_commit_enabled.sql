-- Called by: migrate::order. Returns whether the trigger of order_at_commit_on.sql fires in ordinary sessions. $1 schema.
-- Index: catalogs only. Locks: none.
SELECT EXISTS (SELECT FROM pg_namespace AS n
                 JOIN pg_class AS c ON c.relnamespace = n.oid AND c.relname = 'events'
                 JOIN pg_trigger AS t ON t.tgrelid = c.oid AND t.tgname = 'outbox_order_at_commit'
                WHERE n.nspname = $1 AND t.tgenabled IN ('O', 'A'))
