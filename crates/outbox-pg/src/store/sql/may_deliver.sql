-- Called by: Store::acquire. Returns whether the role has the privileges that every delivery needs, and whether
-- row-level security hides events from it.
-- Index: catalogs only. Locks: none.
SELECT has_any_column_privilege(events.typrelid, 'SELECT') AND has_table_privilege(events.typrelid, 'DELETE')
       AND has_any_column_privilege(retries.typrelid, 'SELECT'),
       row_security_active(events.typrelid)
  FROM pg_type AS events, pg_type AS retries
 WHERE events.oid = pg_typeof(NULL::{schema}.events) AND retries.oid = pg_typeof(NULL::{schema}.retries)
