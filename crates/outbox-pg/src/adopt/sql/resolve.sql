-- Called by: catalog::find. Resolves $1 as SQL does. Before PostgreSQL 16, invalid syntax is an error instead of NULL.
-- Index: catalogs only. Locks: none.
SELECT oid::int8 FROM pg_catalog.pg_class WHERE oid = pg_catalog.to_regclass($1::text)
