-- Called by: checks::run. Checks the server, the publication and the table mappings. Returns a level and a message for
-- each problem; Purpose::severity decides which levels are errors.
-- $1 outbox schema, $2 publication, $3 application name of the replication connection, $4 whether PUBLIC must be unable
-- to emit messages. $5 to $7 are arrays with one element per use of a column: $5 table, $6 column name, $7 the field
-- that the whole column is mapped to, or 'path' or 'epoch' if it is read that way, or empty if any type will do.
-- 'zoneless FIELD' marks a time in a mapping that has no time_zone.
-- Catalog columns and tables that PostgreSQL 14 lacks are read through to_jsonb and pg_depend.
-- Index: catalogs only. Locks: none on source tables.
WITH RECURSIVE publication AS (
  SELECT * FROM pg_publication WHERE pubname = $2
), member AS (
  SELECT c.oid, n.nspname, c.relname, n.nspname || '.' || c.relname AS name,
         coalesce(to_jsonb(r) ->> 'prqual', to_jsonb(r) ->> 'prattrs') IS NOT NULL AS filtered
    FROM pg_publication_rel AS r JOIN pg_class AS c ON c.oid = r.prrelid JOIN pg_namespace AS n ON n.oid = c.relnamespace
   WHERE r.prpubid = (SELECT oid FROM publication)
), tree (oid) AS (
  SELECT oid FROM member
  UNION
  SELECT i.inhrelid FROM pg_inherits AS i JOIN tree ON i.inhparent = tree.oid
), mapped AS (
  SELECT w.*, m.oid, a.attnum, a.attgenerated, (SELECT typcategory FROM pg_type WHERE oid = a.atttypid) AS category,
         (WITH RECURSIVE chain AS (
            SELECT oid, typbasetype FROM pg_type WHERE oid = a.atttypid
            UNION ALL
            SELECT t.oid, t.typbasetype FROM pg_type AS t JOIN chain ON t.oid = chain.typbasetype
          ) SELECT oid::regtype FROM chain WHERE typbasetype = 0) AS base_type
    FROM unnest($5::text[], $6::text[], $7::text[]) AS w (name, col, field)
    LEFT JOIN member AS m ON m.name = w.name
    LEFT JOIN pg_attribute AS a ON a.attrelid = m.oid AND a.attname = w.col AND a.attnum > 0
)
SELECT 'error', 'capture needs wal_level = logical; set it and restart the server'
 WHERE current_setting('wal_level') <> 'logical'
   -- From PostgreSQL 19 on, a logical slot raises the level by itself.
   AND NOT (current_setting('wal_level') = 'replica' AND current_setting('effective_wal_level', true) IS NOT NULL)
UNION
SELECT 'error', format('capture needs a UTF8 database, not %s', current_setting('server_encoding'))
 WHERE current_setting('server_encoding') <> 'UTF8'
UNION
SELECT 'error', format('synchronous_standby_names matches the replication connection (%s), so the relay would count as a '
                       'synchronous standby; list the real standbys by name', $3::text)
  FROM regexp_matches(current_setting('synchronous_standby_names'), '"((?:[^"]|"")*)"|([^[:space:],()"]+)', 'g') AS token
 WHERE lower(coalesce(replace(token[1], '""', '"'), token[2])) IN ('*', lower($3))
UNION
SELECT 'error', 'every database user can write events with pg_logical_emit_message; revoke it from PUBLIC as '
                '`outbox-relay wal sql` shows, or set capture.public_messages = true'
  FROM pg_proc
 WHERE $4 AND proname = 'pg_logical_emit_message' AND has_function_privilege('public', oid, 'EXECUTE')
UNION
SELECT 'privilege', format('capture lacks a privilege: GRANT SELECT, UPDATE ON %I.capture_position TO %I', n.nspname, current_user)
  FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = c.relnamespace
 WHERE n.nspname = $1 AND c.relname = 'capture_position'
   AND NOT (has_table_privilege(c.oid, 'SELECT') AND has_table_privilege(c.oid, 'UPDATE'))
UNION
SELECT 'error', format('publication %I does not exist; create it with the output of `outbox-relay wal sql`', $2)
 WHERE NOT EXISTS (TABLE publication)
UNION
SELECT 'error', format('publication %I must have publish = ''insert'' and publish_via_partition_root = true', $2)
  FROM publication WHERE NOT (pubinsert AND pubviaroot) OR pubupdate OR pubdelete OR pubtruncate
UNION
SELECT 'error', format('publication %I must list its tables, not all tables or a schema', $2)
  FROM publication AS p
 WHERE p.puballtables OR EXISTS (SELECT FROM pg_depend WHERE refclassid = 'pg_publication'::regclass AND refobjid = p.oid
                                    AND classid = to_regclass('pg_catalog.pg_publication_namespace'))
UNION
SELECT 'error', format('publication %I must not have a row filter or column list for %s', $2, name) FROM member WHERE filtered
UNION
SELECT 'error', format('publication %I must not include the outbox''s own table %s', $2, name)
  FROM member
 WHERE nspname = $1 AND relname ~ ('^(events|retries|dead_letters|history(_default|_[0-9]{8})?|scheduled|buckets|relays|'
                                   'config_in_force|audit|capture_position|capture_copied|replay_order)$')
UNION
SELECT 'error', format('partition %s is unlogged, so its rows never reach the WAL', oid::regclass)
  FROM pg_class WHERE oid = ANY (ARRAY(TABLE tree)) AND relpersistence <> 'p'
UNION
SELECT 'error', format('column %I of %s is generated and cannot be captured', col, name) FROM mapped WHERE attgenerated <> ''
UNION
SELECT 'error', format('column %I of %s is mapped to %s but is neither a timestamp nor text%s', col, name, field,
                       CASE category WHEN 'N' THEN '; set epoch to the unit of its numbers' END)
  FROM mapped WHERE field IN ('created_at', 'due_at') AND category NOT IN ('D', 'S')
UNION
-- A wrong due time publishes an event early, which cannot be undone, so that also halts a running capture. Its rows
-- wait in the WAL. Text may well have an offset, so it halts nothing.
SELECT CASE WHEN field = 'zoneless due_at' AND category = 'D' THEN 'error' ELSE 'setup' END,
       format('column %I of %s has type %s, which does not give its times a zone; set time_zone in its capture.table to '
              'the zone in which the service writes them, such as "UTC"', col, name, base_type)
  FROM mapped WHERE field LIKE 'zoneless %' AND category <> 'N' AND base_type <> 'timestamptz'::regtype
UNION
SELECT 'error', format('column %I of %s is mapped with epoch but has type %s; use a number or text', col, name, base_type)
  FROM mapped WHERE field = 'epoch' AND category NOT IN ('N', 'S')
UNION
SELECT 'error', format('column %I of %s is mapped with a path but has type %s; use json, jsonb, text or bytea',
                       col, name, base_type)
  FROM mapped
 WHERE field = 'path' AND category <> 'S' AND base_type NOT IN ('json'::regtype, 'jsonb'::regtype, 'bytea'::regtype)
UNION
SELECT 'setup', format('column %I of %s is mapped to trace_context but has type %s; use text, or map JSON to headers',
                       col, name, base_type)
  FROM mapped WHERE field = 'trace_context' AND category <> 'S'
UNION
SELECT 'error', format('column %I of %s refers to a large object, whose content capture cannot read; store the payload as '
                       'json, jsonb, text or bytea, or use `adopt --sql`', col, name)
  FROM mapped WHERE field = 'payload' AND base_type = 'oid'::regtype
UNION
SELECT 'setup', format('column %I of %s is mapped to headers but has type %s; use json, jsonb or text, or header_columns',
                       col, name, base_type)
  FROM mapped WHERE field = 'headers' AND category <> 'S' AND base_type NOT IN ('json'::regtype, 'jsonb'::regtype)
UNION
SELECT 'error', format('table %s inherits from a captured table but is not in publication %I', oid::regclass, $2)
  FROM pg_class WHERE oid = ANY (ARRAY(TABLE tree)) AND NOT relispartition AND oid NOT IN (SELECT oid FROM member)
UNION
SELECT 'error', format('table %s is mapped but not in publication %I, so its rows are not captured; run '
                       'ALTER PUBLICATION %I ADD TABLE %I.%I', w.name, $2, $2, n.nspname, c.relname)
  FROM mapped AS w, pg_class AS c JOIN pg_namespace AS n ON n.oid = c.relnamespace
 WHERE w.oid IS NULL AND n.nspname || '.' || c.relname = w.name AND c.relkind IN ('r', 'p') AND EXISTS (TABLE publication)
UNION
SELECT 'setup', format('table %s is mapped but does not exist', name)
  FROM mapped
 WHERE oid IS NULL AND NOT EXISTS (SELECT FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = c.relnamespace
                                    WHERE n.nspname || '.' || c.relname = name AND c.relkind IN ('r', 'p'))
UNION
SELECT 'mismatch', format('table %s is published but not mapped; add a capture.table', name) FROM member WHERE name <> ALL ($5)
UNION
SELECT 'column', format('table %s has no column %I; update its capture.table', name, col)
  FROM mapped WHERE oid IS NOT NULL AND attnum IS NULL
UNION
SELECT 'warning', CASE size WHEN '-1' THEN 'max_slot_wal_keep_size is unlimited: WAL can fill the disk while capture is stopped'
                  ELSE format('max_slot_wal_keep_size is %s: events can be lost if capture falls further behind', size) END
  FROM current_setting('max_slot_wal_keep_size') AS size
UNION
SELECT 'warning', format('idle_replication_slot_timeout is %s: events can be lost if capture is stopped for longer', timeout)
  FROM current_setting('idle_replication_slot_timeout', true) AS timeout WHERE timeout <> '0'
UNION
SELECT 'warning', 'the server has standbys but no synchronized_standby_slots (PostgreSQL 17 or later): a failover can lose events'
 WHERE coalesce(current_setting('synchronized_standby_slots', true), '') = ''
   AND (EXISTS (SELECT FROM pg_replication_slots WHERE slot_type = 'physical')
        OR EXISTS (SELECT FROM pg_stat_replication AS r JOIN pg_stat_activity AS a USING (pid) WHERE a.datid IS NULL))
 ORDER BY 1, 2
