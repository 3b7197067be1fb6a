-- Called by: Queue::exists. Returns whether schema $1 has the table events. Needs no privilege on the schema.
-- Index: catalogs only. Locks: none.
SELECT EXISTS (SELECT FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = c.relnamespace
                WHERE n.nspname = $1 AND c.relname = 'events')
