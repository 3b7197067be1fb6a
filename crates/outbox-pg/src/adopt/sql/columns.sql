-- Called by: catalog::describe. Returns the columns of table $1, with domains resolved to their base types.
-- Index: catalogs only. Locks: pg_get_expr may briefly take AccessShareLock on the table.
WITH RECURSIVE chain (attnum, type_oid) AS (
  SELECT attnum, atttypid FROM pg_attribute WHERE attrelid = $1::int8::oid AND attnum > 0 AND NOT attisdropped
  UNION ALL
  SELECT chain.attnum, t.typbasetype FROM chain JOIN pg_type AS t ON t.oid = chain.type_oid WHERE t.typbasetype <> 0
)
SELECT a.attname::text AS name, t.oid AS base_type_oid, t.typname::text AS base_type, t.typcategory::text AS category,
       a.attnotnull AS not_null,
       CASE WHEN a.attidentity = '' THEN pg_get_expr(d.adbin, d.adrelid) ELSE 'GENERATED AS IDENTITY' END AS default_sql,
       a.attgenerated <> '' AS is_generated,
       EXISTS (SELECT FROM pg_index WHERE indrelid = a.attrelid AND indisunique AND indisvalid AND indnkeyatts = 1
                                      AND indkey[0] = a.attnum AND indpred IS NULL) AS is_unique,
       ARRAY(SELECT enumlabel::text FROM pg_enum WHERE enumtypid = t.oid
             UNION
             SELECT word[1] FROM pg_constraint, regexp_matches(pg_get_expr(conbin, conrelid), '''(\w+)''', 'g') AS word
              WHERE conrelid = a.attrelid AND contype = 'c' AND conkey = ARRAY[a.attnum]
              ORDER BY 1) AS allowed
  FROM chain
  JOIN pg_type AS t ON t.oid = chain.type_oid AND t.typbasetype = 0
  JOIN pg_attribute AS a ON a.attrelid = $1::int8::oid AND a.attnum = chain.attnum
  LEFT JOIN pg_attrdef AS d ON d.adrelid = a.attrelid AND d.adnum = a.attnum
 ORDER BY a.attnum
