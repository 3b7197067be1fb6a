-- Called by: events::receipt. Returns the schemas that have an inbox, the default one first, and whether this role can
-- read each. A consumer does not record which it uses. The limit bounds the cost where every tenant has one.
-- Index: catalogs only. Locks: none.
SELECT n.nspname::text AS schema,
       has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(c.oid, 'SELECT') AS is_readable
  FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = c.relnamespace
 WHERE c.relname = 'processed_events'
   AND 3 = (SELECT count(*) FROM pg_attribute
             WHERE attrelid = c.oid AND attname IN ('consumer', 'event_id', 'processed_at'))
 ORDER BY n.nspname <> 'inbox', n.nspname
 LIMIT 20
