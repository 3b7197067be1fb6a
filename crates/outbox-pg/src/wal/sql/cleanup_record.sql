-- Called by: Recorder::record. Records that $3 rows of table $1.$2 are copied. $4 names the key columns, and $5 is a
-- JSON array with one object of key values for each row. The record holds the table's OID, so that it never applies to
-- a later table of the same name, whose keys may start over.
-- Index: catalogs only. Locks: RowExclusiveLock on capture_copied.
INSERT INTO {schema}.capture_copied (source, key_count, key_columns, keys)
SELECT c.oid, $3, $4, $5::json
  FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = c.relnamespace
 WHERE n.nspname = $1::name AND c.relname = $2::name
