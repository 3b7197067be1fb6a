-- Called by: catalog::describe. Returns the schema, name and kind of relation $1, its root table if it is a partition,
-- and the columns of its primary key, without INCLUDE columns.
-- Index: catalogs only. Locks: none.
SELECT n.nspname::text AS schema, c.relname::text AS name, c.relkind::text AS kind,
       CASE WHEN c.relispartition THEN pg_partition_root(c.oid)::text END AS root,
       ARRAY(SELECT a.attname::text
               FROM pg_constraint AS p, unnest(p.conkey) WITH ORDINALITY AS k (attnum, place), pg_attribute AS a
              WHERE p.conrelid = c.oid AND p.contype = 'p' AND a.attrelid = c.oid AND a.attnum = k.attnum
              ORDER BY k.place) AS primary_key
  FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = c.relnamespace
 WHERE c.oid = $1::int8::oid
