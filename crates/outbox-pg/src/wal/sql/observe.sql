-- Called by: Observed::load. Returns the stored capture position, the slot's state and a fingerprint of the publication
-- as one JSON object, or no row on a replica. $1 the name of the slot and the publication, or NULL for the stored name.
-- The fingerprint changes if the publication is altered, a table is added, removed, renamed or replaced, or a partition
-- is unlogged. It includes the xmin of the publication's row, but a harmless change of owner also updates that xmin.
-- The fingerprint then keeps the stored xmin. A change of owner is recognized by another row with the same xmin: the
-- pg_shdepend row of the owner or, for the bootstrap superuser, which has none, the row type of a published table.
-- Columns that older servers lack are read through to_jsonb.
-- Index: capture_position_pkey. Locks: none on source tables.
WITH RECURSIVE stored AS (
  SELECT * FROM {schema}.capture_position ORDER BY lsn DESC, done DESC LIMIT 1
), publication AS (
  SELECT oid, xmin AS version FROM pg_publication WHERE pubname = coalesce($1, (SELECT slot FROM stored))
), member AS (
  SELECT oid, prrelid FROM pg_publication_rel WHERE prpubid = (SELECT oid FROM publication)
), reassigned AS (
  SELECT split_part(s.fingerprint, ' ', 2) AS version
    FROM stored AS s, publication AS p
   WHERE split_part(s.fingerprint, ' ', 1) = p.oid::text
     AND (EXISTS (SELECT FROM pg_shdepend AS d JOIN pg_database AS b ON b.oid = d.dbid
                   WHERE b.datname = current_database() AND d.classid = 'pg_publication'::regclass AND d.objid = p.oid
                     AND d.deptype = 'o' AND d.xmin = p.version)
          OR EXISTS (SELECT FROM member AS m JOIN pg_class AS c ON c.oid = m.prrelid JOIN pg_type AS t ON t.oid = c.reltype
                      WHERE t.xmin = p.version))
), tree (oid) AS (
  SELECT prrelid FROM member
  UNION
  SELECT i.inhrelid FROM pg_inherits AS i JOIN tree ON i.inhparent = tree.oid
)
SELECT json_strip_nulls(json_build_object(
  'stored', (SELECT to_json(stored) FROM stored),
  'slot', (SELECT json_build_object(
                    'active_pid', s.active_pid, 'confirmed', s.confirmed_flush_lsn, 'restart', s.restart_lsn,
                    'safe_bytes', s.safe_wal_size,
                    'invalidated', s.wal_status IS NOT DISTINCT FROM 'lost' OR to_jsonb(s) ->> 'invalidation_reason' IS NOT NULL)
             FROM pg_replication_slots AS s
            WHERE s.slot_name = coalesce($1, (SELECT slot FROM stored)) AND s.database = current_database()),
  'fingerprint', (SELECT concat_ws(' ', p.oid, coalesce((SELECT version FROM reassigned), p.version::text),
                    (SELECT string_agg(format('%s:%s:%s.%s', m.oid, c.oid, n.nspname, c.relname), ' ' ORDER BY m.oid)
                       FROM member AS m JOIN pg_class AS c ON c.oid = m.prrelid JOIN pg_namespace AS n ON n.oid = c.relnamespace),
                    (SELECT 'unlogged' FROM pg_class WHERE oid = ANY (ARRAY(TABLE tree)) AND relpersistence <> 'p' LIMIT 1))
                    FROM publication AS p),
  'absent_standbys', (SELECT string_agg(listed[1], ', ')
                        FROM regexp_matches(lower(current_setting('synchronized_standby_slots', true)), '[a-z0-9_]+', 'g') AS listed
                       WHERE NOT EXISTS (SELECT FROM pg_replication_slots AS s
                                          WHERE s.slot_name = listed[1] AND s.slot_type = 'physical' AND s.active)),
  'inactive_since', (SELECT to_char((to_jsonb(s) ->> 'inactive_since')::timestamptz AT TIME ZONE 'UTC', 'YYYY-MM-DD HH24:MI:SS+00')
                       FROM pg_replication_slots AS s WHERE s.slot_name = coalesce($1, (SELECT slot FROM stored))),
  'time', to_char(statement_timestamp() AT TIME ZONE 'UTC', 'YYYY-MM-DD HH24:MI:SS+00'),
  'flushed', pg_current_wal_flush_lsn(),
  'inserted', pg_current_wal_insert_lsn(),
  'server_started', (extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint,
  'database', current_database()))::text
 WHERE NOT pg_is_in_recovery()
