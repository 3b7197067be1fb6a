-- Called by: catalog::describe. Returns the logical slots that may read table $1, the database's name, the time zone
-- with which the table owner's sessions start, and the time. A pgoutput slot reads only published tables.
-- The driver overrides the server's TimeZone, so log_timezone stands in for it; initdb sets both alike.
-- Index: catalogs only. Locks: none.
SELECT ARRAY(SELECT slot_name::text FROM pg_replication_slots
              WHERE database = current_database()
                AND (plugin <> 'pgoutput' OR EXISTS (
                      SELECT FROM pg_publication_tables AS p
                        JOIN pg_namespace AS n ON n.nspname = p.schemaname
                        JOIN pg_class AS member ON member.relnamespace = n.oid AND member.relname = p.tablename
                       WHERE coalesce(pg_partition_root(member.oid), member.oid) = c.oid))
              ORDER BY 1) AS slots,
       current_database()::text AS database,
       coalesce((SELECT split_part(setting, '=', 2) FROM pg_db_role_setting, unnest(setconfig) AS setting
                  WHERE setdatabase IN (0, (SELECT oid FROM pg_database WHERE datname = current_database()))
                    AND setrole IN (0, c.relowner) AND lower(setting) LIKE 'timezone=%'
                  ORDER BY setrole DESC, setdatabase DESC LIMIT 1),
                current_setting('log_timezone')) AS time_zone,
       now()::text AS now
  FROM pg_class AS c WHERE c.oid = $1::int8::oid
