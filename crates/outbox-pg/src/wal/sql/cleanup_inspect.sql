-- Called by: Target::inspect. Describes source table $2.$3 and its key columns $4, and finds what would prevent its
-- clean-up. $1 is the outbox schema. Returns no row if the table does not exist.
-- A unique index proves that a key matches one row only if it compares values with the columns' own collations.
-- Types have no modifier, because a cast to varchar(n) would truncate a key.
-- Index: catalogs only. Locks: none on source tables.
WITH source AS (
  SELECT c.oid, c.relkind, c.relnamespace, format('%I.%I', n.nspname, c.relname) AS name
    FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = c.relnamespace
   WHERE n.nspname = $2::name AND c.relname = $3::name AND c.relkind IN ('r', 'p')
), key AS (
  SELECT k.name, k.place, a.attnum, a.atttypid, a.attcollation
    FROM unnest($4::text[]) WITH ORDINALITY AS k (name, place)
    LEFT JOIN pg_attribute AS a ON a.attrelid = (SELECT oid FROM source) AND a.attname = k.name::name AND a.attnum > 0
), own AS (
  SELECT (SELECT oid FROM pg_class WHERE relnamespace = n.oid AND relname = 'capture_copied') AS records,
         (SELECT oid FROM pg_class WHERE relnamespace = n.oid AND relname = 'relays') AS relays
    FROM pg_namespace AS n WHERE n.nspname = $1::name
)
SELECT s.oid, s.relkind = 'p' AS is_partitioned,
       ARRAY(SELECT format_type(atttypid, -1) FROM key WHERE attnum IS NOT NULL ORDER BY place) AS types,
       CASE WHEN o.records IS NULL
            THEN format('table %I.capture_copied does not exist; run the output of `outbox-relay wal sql`', $1::name)
            WHEN EXISTS (SELECT FROM key WHERE attnum IS NULL)
            THEN format('key column %I does not exist', (SELECT min(name) FROM key WHERE attnum IS NULL))
            WHEN NOT EXISTS (
              SELECT FROM pg_index AS i
               WHERE i.indrelid = s.oid AND i.indisunique AND i.indisvalid AND i.indpred IS NULL
                 AND NOT EXISTS (SELECT FROM generate_series(0, i.indnkeyatts - 1) AS n
                                  WHERE (i.indkey[n], i.indcollation[n]) NOT IN (SELECT attnum, attcollation FROM key)))
            THEN format('no unique index covers the key (%s); create one, or set retention_key to the primary key', k.names)
       END AS problem,
       CASE WHEN NOT (has_table_privilege(o.records, 'SELECT') AND has_table_privilege(o.records, 'INSERT')
                      AND has_table_privilege(o.records, 'DELETE') AND has_column_privilege(o.records, 'failure', 'UPDATE'))
            THEN format('a privilege is missing: GRANT SELECT, INSERT, UPDATE (failure), DELETE ON %I.capture_copied TO %I',
                        $1::name, current_user)
            WHEN NOT has_schema_privilege(s.relnamespace, 'USAGE')
            THEN format('a privilege is missing: GRANT USAGE ON SCHEMA %I TO %I', $2::name, current_user)
            WHEN NOT has_table_privilege(s.oid, 'DELETE')
                 OR EXISTS (SELECT FROM key WHERE NOT has_column_privilege(s.oid, attnum, 'SELECT'))
            THEN format('a privilege is missing: GRANT SELECT (%s), DELETE ON %s TO %I', k.names, s.name, current_user)
            WHEN row_security_active(s.oid)
            THEN format('row-level security applies to role %I, which needs BYPASSRLS', current_user)
       END AS denial,
       coalesce(has_table_privilege(o.relays, 'INSERT'), false) AS is_relay,
       coalesce(has_table_privilege(o.records, 'SELECT'), false) AS reads_records
  FROM source AS s LEFT JOIN own AS o ON true,
       (SELECT string_agg(quote_ident(name), ', ' ORDER BY place) AS names FROM key) AS k
