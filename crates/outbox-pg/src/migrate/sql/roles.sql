-- Called by: migrate::roles_sql. An idempotent script for an administrator to review and run.
-- {producer}, {relay}, {operator}, {reader} and {migrator} are the role names, and {roles} is their common start.
-- {prefix} is the part of it that the user has chosen, and may be empty.

-- Five group roles; grant them to login roles: GRANT {producer} TO my_service;
-- Roles are cluster-wide, so their names start with the schema name.
-- This is one transaction, so that nothing is granted if another database uses these roles.
BEGIN;
-- Notices of existing memberships would hide the warnings.
SET LOCAL client_min_messages TO warning;
-- Names are passed as settings, because they could contain the delimiter of a DO block.
SET outbox.roles TO {roles};
SET LOCAL outbox.prefix TO {prefix};
SET LOCAL outbox.schema TO {schema};

-- A forgotten or misspelled prefix must not hand the outbox to other roles. The owner of its tables shows the prefix.
-- An outbox without roles follows the database's others. Roles without a prefix may always get one.
DO $prefix$
DECLARE
  given text := pg_catalog.current_setting('outbox.prefix');
  existing record;
BEGIN
  SELECT n.nspname, o.rolname, prefix INTO existing
    FROM pg_catalog.pg_class AS c
    JOIN pg_catalog.pg_namespace AS n ON n.oid = c.relnamespace
    JOIN pg_catalog.pg_roles AS o ON o.oid = c.relowner
    JOIN pg_catalog.pg_roles AS relay ON relay.rolname = pg_catalog.left(o.rolname, -9) || '_relay',
         pg_catalog.left(o.rolname, -pg_catalog.length('_' || n.nspname || '_migrator')) AS prefix
   WHERE c.relname = 'events' AND o.rolname = pg_catalog.concat_ws('_', nullif(prefix, ''), n.nspname, 'migrator')
     -- The roles of the schema pg start with outbox_pg, which is no prefix.
     AND o.rolname <> 'outbox_pg_migrator'
   ORDER BY n.nspname = pg_catalog.current_setting('outbox.schema') DESC, prefix = given DESC, prefix DESC, n.nspname
   LIMIT 1;

  IF existing.prefix NOT IN ('', given)
     AND NOT coalesce(nullif(pg_catalog.current_setting('outbox.change_prefix', true), '')::boolean, false) THEN
    RAISE 'role % owns the outbox %, but this script lacks its prefix; run `outbox-relay migrate roles --prefix %`',
      existing.rolname, existing.nspname, existing.prefix
      USING HINT = 'If you mean to use other roles, add `--change-prefix` instead.';
  END IF;
END
$prefix$;

DO $roles$
DECLARE
  duty text;
  role_name text;
  other name;
BEGIN
  FOREACH duty IN ARRAY ARRAY['producer', 'relay', 'operator', 'reader', 'migrator'] LOOP
    role_name := pg_catalog.current_setting('outbox.roles') || '_' || duty;
    SELECT d.datname INTO other
      FROM pg_catalog.pg_shdepend AS s JOIN pg_catalog.pg_database AS d ON d.oid = s.dbid
     WHERE s.refclassid = 'pg_catalog.pg_authid'::regclass AND d.datname <> pg_catalog.current_database()
       AND s.refobjid = (SELECT oid FROM pg_catalog.pg_roles WHERE rolname = role_name)
     LIMIT 1;
    IF FOUND AND NOT coalesce(nullif(pg_catalog.current_setting('outbox.share_roles', true), '')::boolean, false) THEN
      RAISE 'role % has privileges in database %, so its members could reach the events of both databases', role_name, other
        USING HINT = 'Run `outbox-relay migrate roles` with the option `prefix` for separate roles, or `shared` to share them.';
    END IF;
    IF NOT EXISTS (SELECT FROM pg_catalog.pg_roles WHERE rolname = role_name) THEN
      BEGIN
        EXECUTE pg_catalog.format('CREATE ROLE %I NOLOGIN', role_name);
      EXCEPTION WHEN duplicate_object OR unique_violation THEN
        NULL; -- created concurrently
      END;
    END IF;
  END LOOP;
END
$roles$;

-- Only an owner can grant privileges. An administrator who is no superuser, as on RDS, must be a member of the owner.
DO $administrator$
DECLARE
  producer name := pg_catalog.current_setting('outbox.roles') || '_producer';
  owners text;
  has_superuser boolean;
BEGIN
  SELECT pg_catalog.string_agg(r.oid::regrole::text, ', ' ORDER BY r.rolname), pg_catalog.bool_or(r.rolsuper)
    INTO owners, has_superuser
    FROM pg_catalog.pg_namespace AS n, pg_catalog.pg_roles AS r
   WHERE n.nspname = pg_catalog.current_setting('outbox.schema') AND NOT pg_catalog.pg_has_role(r.oid, 'USAGE')
     AND (r.oid IN (SELECT relowner FROM pg_catalog.pg_class WHERE relnamespace = n.oid AND relname = 'events')
          -- The schema's owner is needed only until the roles can use the schema.
          OR r.oid = n.nspowner AND NOT pg_catalog.has_schema_privilege(n.oid, 'USAGE WITH GRANT OPTION')
             AND NOT pg_catalog.has_schema_privilege(producer, n.oid, 'USAGE'));
  IF has_superuser THEN
    RAISE insufficient_privilege USING MESSAGE = 'a superuser owns the outbox or its schema; run this as a superuser';
  ELSIF owners IS NOT NULL THEN
    RAISE insufficient_privilege USING MESSAGE = pg_catalog.format(
      'role %1$I lacks the owner''s privileges; run this first: GRANT %2$s TO %1$I;', current_user, owners);
  END IF;
END
$administrator$;

GRANT USAGE ON SCHEMA {schema} TO {producer}, {relay}, {operator}, {reader};
GRANT USAGE, CREATE ON SCHEMA {schema} TO {migrator};

-- These functions are SECURITY DEFINER, so they must not be executable by everyone. The migrations revoke that
-- privilege too, but restoring a dump without privileges grants it again.
REVOKE ALL
  ON FUNCTION {schema}.cancel(uuid), {schema}.extend_history(boolean), {schema}.purge_history(timestamptz, bigint),
              {schema}.order_at_commit(), {schema}.mark_history(), {schema}.renumber_moved() FROM PUBLIC;

-- Producers can write events, but cannot read their contents or choose their position: they can neither set id,
-- bucket and created_at nor use the sequence. The enqueue functions run with the privileges of their caller.
GRANT INSERT (event_id, aggregate_type, aggregate_id, event_type, payload, payload_bytes, content_type, headers)
  ON {schema}.events TO {producer};
-- Producers can schedule events and cancel them by event id. The REVOKE removes wider privileges of earlier versions.
REVOKE SELECT (event_id), DELETE ON {schema}.scheduled FROM {producer};
GRANT INSERT (event_id, aggregate_type, aggregate_id, event_type, payload, payload_bytes, content_type, headers, due_at)
  ON {schema}.scheduled TO {producer};
-- ORMs insert with RETURNING id. The column reveals only the number and order of events; cancel needs the event_id.
GRANT SELECT (id) ON {schema}.events, {schema}.scheduled TO {producer};
-- This grant matters only if ALTER DEFAULT PRIVILEGES has removed the default right of PUBLIC to execute functions.
GRANT EXECUTE ON FUNCTION {schema}.cancel(uuid), {schema}.enqueue_jsonb(text, text, text, jsonb, jsonb, uuid),
  {schema}.enqueue(text, text, text, json, json, uuid, bytea, text) TO {producer};

-- Relays cannot modify events, or read the payloads of dead letters and history.
GRANT SELECT, INSERT, DELETE ON {schema}.events, {schema}.scheduled TO {relay};
-- Locking rows requires UPDATE on at least one column. The id column is safe to grant, because it is generated and its
-- value cannot be chosen.
GRANT UPDATE (id) ON {schema}.scheduled TO {relay}, {operator};
GRANT UPDATE (id) ON {schema}.events TO {relay};
GRANT SELECT ON SEQUENCE {schema}.events_id_seq TO {relay};
GRANT SELECT, INSERT, UPDATE, DELETE
  ON {schema}.retries, {schema}.buckets, {schema}.relays, {schema}.config_in_force TO {relay};
GRANT INSERT ON {schema}.dead_letters, {schema}.history TO {relay};
-- Relays create and drop history partitions without owning them.
GRANT EXECUTE ON FUNCTION {schema}.extend_history(boolean), {schema}.purge_history(timestamptz, bigint) TO {relay};
GRANT SELECT, UPDATE ON {schema}.capture_position TO {relay};
-- Relays count dead letters, compare row IDs with the sequence and check the schema version.
GRANT SELECT (id) ON {schema}.dead_letters, {schema}.history TO {relay};
GRANT SELECT ON {schema}._sqlx_migrations TO {relay};

-- Operators can read all tables, manage failed events and append to the audit log.
GRANT INSERT, DELETE ON {schema}.events TO {operator};
GRANT DELETE ON {schema}.scheduled TO {operator};
GRANT UPDATE, DELETE ON {schema}.retries TO {operator};
GRANT INSERT, UPDATE, DELETE ON {schema}.dead_letters TO {operator};
GRANT DELETE ON {schema}.history TO {operator};
GRANT INSERT, UPDATE, DELETE ON {schema}.replay_order TO {operator};
GRANT INSERT, UPDATE ON {schema}.capture_position TO {operator};
GRANT UPDATE (paused_routes) ON {schema}.config_in_force TO {operator};
GRANT EXECUTE
  ON FUNCTION {schema}.redrive(uuid), {schema}.history_partitions(), {schema}.purge_history(timestamptz, bigint) TO {operator};
-- The time and login columns are not granted, so the database always sets them.
REVOKE INSERT ON {schema}.audit FROM {relay}, {operator};
GRANT INSERT (os_user, action, filter, affected, reason) ON {schema}.audit TO {relay}, {operator};

-- Readers have read-only access to all tables.
GRANT SELECT
  ON {schema}.events, {schema}.retries, {schema}.dead_letters, {schema}.history, {schema}.scheduled, {schema}.buckets,
     {schema}.relays, {schema}.config_in_force, {schema}.audit, {schema}.all_events, {schema}._sqlx_migrations,
     {schema}.capture_position, {schema}.replay_order
  TO {reader}, {operator};
GRANT SELECT ON SEQUENCE {schema}.events_id_seq TO {reader}, {operator};

-- If this outbox leaves a set of roles, its former owner leaves their migrator role too, which can own the tables of
-- another database. That owner is a member with objects or privileges here, and none where else that role is used.
SET search_path TO {schema};
DO $leave$
DECLARE
  migrator text := pg_catalog.current_setting('outbox.roles') || '_migrator';
  former regrole;
  leaver regrole;
BEGIN
  SELECT o.oid INTO former
    FROM pg_catalog.pg_class AS c
    JOIN pg_catalog.pg_roles AS o ON o.oid = c.relowner
    JOIN pg_catalog.pg_roles AS relay ON relay.rolname = pg_catalog.left(o.rolname, -9) || '_relay'
   WHERE c.oid = 'events'::regclass AND o.rolname LIKE '%!_migrator' ESCAPE '!' AND o.rolname <> migrator
     AND pg_catalog.has_table_privilege(relay.oid, c.oid, 'DELETE');

  -- An outbox may return to its earlier roles. Their migrator became a member of the next, which must now join it.
  IF EXISTS (SELECT FROM pg_catalog.pg_auth_members
              WHERE roleid = former AND member = pg_catalog.quote_ident(migrator)::regrole) THEN
    EXECUTE pg_catalog.format('REVOKE %s FROM %I', former, migrator);
  END IF;

  FOR leaver IN
    WITH used AS (
      SELECT s.refobjid AS role_id, d.datname
        FROM pg_catalog.pg_shdepend AS s
        JOIN pg_catalog.pg_database AS d
          ON d.oid = CASE s.classid WHEN 'pg_catalog.pg_database'::regclass THEN s.objid ELSE s.dbid END
       WHERE s.refclassid = 'pg_catalog.pg_authid'::regclass
    )
    SELECT r.oid FROM pg_catalog.pg_roles AS r
     WHERE r.oid IN (SELECT member FROM pg_catalog.pg_auth_members WHERE roleid = former)
       -- Administrators and the roles of other outboxes keep their memberships.
       AND NOT (r.rolsuper OR r.rolcreaterole) AND (r.rolcanlogin OR r.rolname NOT LIKE '%!_migrator' ESCAPE '!')
       AND ARRAY[pg_catalog.current_database()] = ARRAY(SELECT datname FROM used WHERE role_id = r.oid
                                                        INTERSECT SELECT datname FROM used WHERE role_id = former)
  LOOP
    EXECUTE pg_catalog.format('GRANT %I TO %s', migrator, leaver);
    EXECUTE pg_catalog.format('REVOKE %s FROM %s', former, leaver);
    IF pg_catalog.pg_has_role(leaver, former, 'MEMBER') THEN
      RAISE 'role % is still a member of %, so it could reach the events of another database; revoke that first', leaver, former;
    END IF;
  END LOOP;
END
$leave$;

-- Migrations require ownership, so the migrator role becomes the owner. A previous non-superuser owner becomes a member
-- and keeps its privileges. Migration logins should assume the role: ALTER ROLE my_login SET role = {migrator};
DO $owner$
DECLARE
  migrator text := pg_catalog.current_setting('outbox.roles') || '_migrator';
  owned record;
BEGIN
  -- Relays lock these tables in several orders, so a long wait for one, while holding others, ends in a deadlock. Each
  -- attempt therefore releases its locks quickly. Only the last waits longer, for slow transactions and autovacuum.
  FOR attempts_left IN REVERSE 20..0 LOOP
    PERFORM pg_catalog.set_config('lock_timeout', CASE attempts_left WHEN 0 THEN '2s' ELSE '50ms' END, true);
    BEGIN
      FOR owned IN
        SELECT * FROM (
          SELECT 'TABLE' AS kind, c.oid::regclass::text AS name, c.relowner AS owner
            FROM pg_catalog.pg_class AS c JOIN pg_catalog.pg_namespace AS n ON n.oid = c.relnamespace
           WHERE n.nspname = current_schema()
             AND (c.relname IN ('events', 'retries', 'dead_letters', 'history', 'scheduled', 'buckets', 'relays',
                                'config_in_force', 'audit', 'all_events', '_sqlx_migrations', 'capture_position',
                                'two_phase_commit', 'capture_copied', 'replay_order', 'history_mark')
                  OR c.oid IN (SELECT inhrelid FROM pg_catalog.pg_inherits WHERE inhparent = 'history'::regclass))
          UNION ALL
          SELECT 'FUNCTION', p.oid::regprocedure::text, p.proowner
            FROM pg_catalog.pg_proc AS p JOIN pg_catalog.pg_namespace AS n ON n.oid = p.pronamespace
           WHERE n.nspname = current_schema()
             AND p.proname IN ('enqueue', 'enqueue_jsonb', 'cancel', 'redrive', 'ring_doorbell', 'history_partitions',
                               'extend_history', 'force_two_phase_commit', 'order_at_commit', 'mark_history',
                               'history_between', 'renumber_moved', 'purge_history')
          UNION ALL
          SELECT 'DOMAIN', t.oid::regtype::text, t.typowner
            FROM pg_catalog.pg_type AS t WHERE t.oid = pg_catalog.to_regtype('event_counter')
        ) AS ours
         WHERE owner <> (SELECT oid FROM pg_catalog.pg_roles WHERE rolname = migrator)
         -- Producers wait from events on. Only the history comes later, because their commits take its locks last.
         -- Every read needs both retries and events, so nothing comes between those two.
         ORDER BY kind = 'TABLE' AND name LIKE 'history%', name = 'events', name = 'retries'
      LOOP
        IF NOT (SELECT rolsuper FROM pg_catalog.pg_roles WHERE oid = owned.owner) THEN
          EXECUTE pg_catalog.format('GRANT %I TO %s', migrator, owned.owner::regrole);
        END IF;
        EXECUTE pg_catalog.format('ALTER %s %s OWNER TO %I', owned.kind, owned.name, migrator);
      END LOOP;
      RETURN;
    EXCEPTION WHEN lock_not_available THEN
      IF attempts_left = 0 THEN
        RAISE;
      END IF;
    END;
    PERFORM pg_catalog.pg_sleep(0.05);
  END LOOP;
EXCEPTION
  WHEN insufficient_privilege THEN
    RAISE WARNING '% cannot migrate yet: %; run this again, as an administrator', migrator, SQLERRM;
  WHEN lock_not_available OR deadlock_detected THEN
    RAISE WARNING '% cannot migrate yet: a long transaction is using the tables; run this again after it ends', migrator;
END
$owner$;

-- A restore sets owners before it grants privileges, so only a superuser could give the migrator a table in another
-- role's schema. The migrator therefore owns the schema too, unless that has other tables than ours.
DO $schema$
DECLARE
  migrator constant regrole := pg_catalog.quote_ident(pg_catalog.current_setting('outbox.roles') || '_migrator');
  former regrole;
BEGIN
  SELECT n.nspowner INTO former
    FROM pg_catalog.pg_namespace AS n JOIN pg_catalog.pg_roles AS r ON r.oid = n.nspowner
   WHERE n.nspname = current_schema() AND n.nspname <> 'public'
     AND r.oid <> migrator AND NOT r.rolsuper AND pg_catalog.pg_has_role(r.oid, migrator, 'USAGE')
     AND NOT EXISTS (SELECT FROM pg_catalog.pg_class AS c
                      WHERE c.relnamespace = n.oid AND c.relowner <> migrator AND c.relkind <> 'i'
                        AND c.relname NOT IN ('handled_types', 'positions'));
  IF FOUND THEN
    EXECUTE pg_catalog.format('ALTER SCHEMA %I OWNER TO %s', current_schema(), migrator);
    -- The block "leave" recognizes the former owner by its privileges in this database.
    EXECUTE pg_catalog.format('GRANT USAGE ON SCHEMA %I TO %s', current_schema(), former);
  END IF;
EXCEPTION WHEN insufficient_privilege THEN
  RAISE WARNING '% cannot own the schema yet: %; run this again, as the owner of the database', migrator, SQLERRM;
END
$schema$;

-- The records of source clean-up exist only if `outbox-relay wal sql` has created them.
DO $copied$
DECLARE
  prefix text := pg_catalog.current_setting('outbox.roles');
BEGIN
  IF pg_catalog.to_regclass('capture_copied') IS NOT NULL THEN
    EXECUTE pg_catalog.format('GRANT SELECT, INSERT, UPDATE (failure), DELETE ON capture_copied TO %I', prefix || '_relay');
    EXECUTE pg_catalog.format('GRANT SELECT ON capture_copied TO %I, %I', prefix || '_reader', prefix || '_operator');
  END IF;
EXCEPTION WHEN insufficient_privilege THEN
  RAISE WARNING 'cannot grant privileges on capture_copied: %; run this again, as an administrator', SQLERRM;
END
$copied$;
RESET search_path;
RESET outbox.roles;
COMMIT;
