-- Called by: migrate::up, to compare two schemas. Describes each object of schema $1 in one row, without the schema
-- name. Function bodies are compared without comments and white space, which some dump tools change. A body in
-- standard SQL has no source text, so the one change that a migration has made to such a body has a row of its own.
-- Index: catalogs only. Locks: none.
WITH relation AS (
  SELECT c.* FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = c.relnamespace WHERE n.nspname = $1
)
SELECT concat_ws(' ', 'column', r.relname || '.' || a.attname, format_type(a.atttypid, a.atttypmod),
                 CASE WHEN a.attnotnull THEN 'not null' END, CASE WHEN a.atthasdef THEN 'with default' END,
                 CASE WHEN a.attidentity <> '' THEN 'identity' END)
  FROM relation AS r JOIN pg_attribute AS a ON a.attrelid = r.oid
 WHERE r.relkind IN ('r', 'p', 'v') AND a.attnum > 0 AND NOT a.attisdropped
UNION ALL
SELECT 'index ' || relname FROM relation WHERE relkind = 'i'
UNION ALL
SELECT 'constraint ' || c.conname FROM relation AS r JOIN pg_constraint AS c ON c.conrelid = r.oid WHERE c.contype <> 'n'
UNION ALL
SELECT format('function %s(%s) with body hash %s', p.proname, oidvectortypes(p.proargtypes),
              hashtext(regexp_replace(p.prosrc, '--.*|[[:space:]]', '', 'gn')))
  FROM pg_proc AS p JOIN pg_namespace AS n ON n.oid = p.pronamespace WHERE n.nspname = $1
UNION ALL
SELECT 'time-ordered IDs in function enqueue'
  FROM pg_proc AS p JOIN pg_namespace AS n ON n.oid = p.pronamespace
 WHERE n.nspname = $1 AND p.proname = 'enqueue' AND pg_get_function_sqlbody(p.oid) LIKE '%clock_timestamp%'
