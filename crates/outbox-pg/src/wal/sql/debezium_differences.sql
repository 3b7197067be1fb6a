-- Called by: debezium::differences. Returns a warning for each column that Debezium serializes differently.
-- $1 tables and $2 column names, in pairs; $3 'headers', or the converter of the key that the columns are mapped to.
-- The relay's key schema is that of a NOT NULL text column. Debezium takes the schema from the column, so it names
-- other types (io.debezium.data.Uuid), marks a nullable column as optional, and includes a default value.
-- Index: catalogs only. Locks: none on source tables.
WITH mapped AS (
  SELECT format('column %I of %s', w.col, w.name) AS label, 'has type ' || format_type(t.oid, NULL) AS has_type,
         t.typcategory AS category, a.attnotnull, a.atthasdef
    FROM unnest($1::text[], $2::text[]) AS w (name, col)
    JOIN (pg_class AS c JOIN pg_namespace AS n ON n.oid = c.relnamespace) ON n.nspname || '.' || c.relname = w.name
    JOIN pg_attribute AS a ON a.attrelid = c.oid AND a.attname = w.col AND a.attnum > 0
    JOIN pg_type AS t ON t.oid = a.atttypid
)
SELECT format('%s %s, so its header is in PostgreSQL''s text format, whereas Debezium sends ISO 8601 or a number; '
              'check that consumers accept it', label, has_type)
  FROM mapped WHERE $3::text = 'headers' AND category IN ('D', 'T')
UNION
SELECT format('%s %s, so key_converter = "json" quotes keys that Debezium does not, and aggregates move to other '
              'partitions; use "string"', label, has_type)
  FROM mapped WHERE $3 = 'json' AND category = 'N'
UNION
SELECT format('%s %s, so key_converter = "json-with-schema" writes a different schema than Debezium, and aggregates move '
              'to other partitions; let consumers catch up before switching from Debezium', label,
              CASE WHEN category <> 'S' THEN has_type WHEN atthasdef THEN 'has a default' ELSE 'is nullable' END)
  FROM mapped WHERE $3 = 'json-with-schema' AND (category <> 'S' OR atthasdef OR NOT attnotnull)
 ORDER BY 1
