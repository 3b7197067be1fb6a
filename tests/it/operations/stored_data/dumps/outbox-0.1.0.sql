-- pg_dump of a database that the 0.1.0 relay filled with one event in each state. The event type names the state.
SET statement_timeout = 0;
SET lock_timeout = 0;
SET idle_in_transaction_session_timeout = 0;
SET client_encoding = 'UTF8';
SET standard_conforming_strings = on;
SELECT pg_catalog.set_config('search_path', '', false);
SET check_function_bodies = false;
SET xmloption = content;
SET client_min_messages = warning;
SET row_security = off;
CREATE SCHEMA outbox;
SET default_tablespace = '';
SET default_table_access_method = heap;
CREATE TABLE outbox.scheduled (
    id bigint NOT NULL,
    event_id uuid DEFAULT gen_random_uuid() NOT NULL,
    aggregate_type text NOT NULL,
    aggregate_id text NOT NULL,
    event_type text NOT NULL,
    payload json,
    payload_bytes bytea,
    content_type text,
    headers json,
    created_at timestamp with time zone DEFAULT now() NOT NULL,
    due_at timestamp with time zone NOT NULL,
    CONSTRAINT scheduled_aggregate_id CHECK (((octet_length(aggregate_id) >= 1) AND (octet_length(aggregate_id) <= 255))),
    CONSTRAINT scheduled_aggregate_type CHECK (((octet_length(aggregate_type) >= 1) AND (octet_length(aggregate_type) <= 255))),
    CONSTRAINT scheduled_content_type CHECK ((octet_length(content_type) <= 255)),
    CONSTRAINT scheduled_created_at CHECK (isfinite(created_at)),
    CONSTRAINT scheduled_due_at CHECK (isfinite(due_at)),
    CONSTRAINT scheduled_event_type CHECK (((octet_length(event_type) >= 1) AND (octet_length(event_type) <= 255))),
    CONSTRAINT scheduled_one_payload CHECK ((num_nonnulls(payload, payload_bytes) = 1))
);
CREATE FUNCTION outbox.cancel(event_id uuid) RETURNS boolean
    LANGUAGE sql SECURITY DEFINER
    BEGIN ATOMIC
 WITH cancelled AS (
          DELETE FROM outbox.scheduled s
           WHERE (s.event_id = cancel.event_id)
           RETURNING s.id
         )
  SELECT (count(*) > 0)
    FROM cancelled;
END;
CREATE TABLE outbox.events (
    id bigint NOT NULL,
    event_id uuid DEFAULT gen_random_uuid() NOT NULL,
    aggregate_type text NOT NULL,
    aggregate_id text NOT NULL,
    event_type text NOT NULL,
    payload json,
    payload_bytes bytea,
    content_type text,
    headers json,
    created_at timestamp with time zone DEFAULT now() NOT NULL,
    bucket smallint GENERATED ALWAYS AS (((hashtext(aggregate_id) & 63))::smallint) STORED NOT NULL,
    CONSTRAINT events_aggregate_id CHECK (((octet_length(aggregate_id) >= 1) AND (octet_length(aggregate_id) <= 255))),
    CONSTRAINT events_aggregate_type CHECK (((octet_length(aggregate_type) >= 1) AND (octet_length(aggregate_type) <= 255))),
    CONSTRAINT events_content_type CHECK ((octet_length(content_type) <= 255)),
    CONSTRAINT events_created_at CHECK (isfinite(created_at)),
    CONSTRAINT events_event_type CHECK (((octet_length(event_type) >= 1) AND (octet_length(event_type) <= 255))),
    CONSTRAINT events_id CHECK ((id > 0)),
    CONSTRAINT events_one_payload CHECK ((num_nonnulls(payload, payload_bytes) = 1))
);
CREATE FUNCTION outbox.enqueue(aggregate_type text, aggregate_id text, event_type text, payload json DEFAULT NULL::json, headers json DEFAULT NULL::json, event_id uuid DEFAULT NULL::uuid, payload_bytes bytea DEFAULT NULL::bytea, content_type text DEFAULT NULL::text) RETURNS uuid
    LANGUAGE sql
    BEGIN ATOMIC
 WITH chosen AS MATERIALIZED (
          SELECT COALESCE(enqueue.event_id, gen_random_uuid()) AS event_id
         ), written AS (
          INSERT INTO outbox.events (event_id, aggregate_type, aggregate_id, event_type, payload, payload_bytes, content_type, headers)  SELECT chosen_1.event_id,
                     enqueue.aggregate_type AS aggregate_type,
                     enqueue.aggregate_id AS aggregate_id,
                     enqueue.event_type AS event_type,
                     enqueue.payload AS payload,
                     enqueue.payload_bytes AS payload_bytes,
                     enqueue.content_type AS content_type,
                     enqueue.headers AS headers
                    FROM chosen chosen_1
         )
  SELECT chosen.event_id
    FROM chosen;
END;
CREATE FUNCTION outbox.extend_history(by_month boolean) RETURNS boolean
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'outbox', 'pg_temp'
    SET "TimeZone" TO 'UTC'
    SET "DateStyle" TO 'ISO'
    SET lock_timeout TO '100ms'
    AS $_$
DECLARE
  -- So much in the default partition can be looked through, and what is of today be moved, while others wait.
  little constant boolean := pg_table_size('history_default') < 8 * 1024 * 1024;
  unit constant text := CASE WHEN by_month THEN 'month' ELSE 'day' END;
  -- Else a later day it is, far enough away for the proof below.
  begins timestamptz := CASE WHEN little THEN date_trunc('day', now())
                             ELSE date_trunc('day', now() + interval '1 hour') + interval '1 day' END;
  ends timestamptz;
  child text;
  proof text;
  proved boolean;
BEGIN
  LOOP
    ends := (SELECT p.ends_at FROM history_partitions() AS p WHERE p.begins_at <= begins AND begins < p.ends_at);
    EXIT WHEN ends IS NULL;
    begins := ends;
  END LOOP;
  IF begins > now() + interval '3 days' THEN
    RETURN false;
  END IF;
  ends := least(date_trunc(unit, begins) + ('1 ' || unit)::interval,
                (SELECT min(p.begins_at) FROM history_partitions() AS p WHERE p.begins_at > begins));
  child := 'history_' || to_char(begins, 'YYYYMMDD');
  -- A new partition has to take nothing from the default one. PostgreSQL reads all of that to be sure, and who writes there
  -- waits; unless a constraint says so, which can be proved while they go on. One step at a time, since locks last until
  -- the end of a transaction. A constraint that was left behind would refuse what is published on its day.
  FOR proof IN SELECT c.conname FROM pg_constraint AS c
                WHERE c.conrelid = 'history_default'::regclass AND c.conname ~ '^history_[0-9]{8}$' AND c.conname <> child
  LOOP
    EXECUTE format('ALTER TABLE history_default DROP CONSTRAINT %I', proof);
  END LOOP;
  SELECT c.convalidated INTO proved FROM pg_constraint AS c
   WHERE c.conrelid = 'history_default'::regclass AND c.conname = child;
  IF NOT little AND proved IS NULL THEN
    EXECUTE format('ALTER TABLE history_default ADD CONSTRAINT %I CHECK (published_at < %L OR published_at >= %L) NOT VALID',
                   child, begins, ends);
    RETURN true;
  ELSIF NOT little AND NOT proved THEN
    EXECUTE format('ALTER TABLE history_default VALIDATE CONSTRAINT %I', child);
    RETURN true;
  END IF;
  EXECUTE format('CREATE TABLE %I (LIKE history INCLUDING CONSTRAINTS)', child);
  IF little THEN
    LOCK TABLE history_default IN ACCESS EXCLUSIVE MODE;
    EXECUTE format('WITH moved AS (DELETE FROM history_default WHERE published_at >= %L AND published_at < %L RETURNING *) '
                   'INSERT INTO %I SELECT * FROM moved', begins, ends, child);
  END IF;
  EXECUTE format('ALTER TABLE history ATTACH PARTITION %I FOR VALUES FROM (%L) TO (%L)', child, begins, ends);
  IF proved IS NOT NULL THEN
    EXECUTE format('ALTER TABLE history_default DROP CONSTRAINT %I', child);
  END IF;
  RETURN true;
END
$_$;
CREATE TABLE outbox.history (
    id bigint NOT NULL,
    event_id uuid NOT NULL,
    aggregate_type text NOT NULL,
    aggregate_id text NOT NULL,
    event_type text NOT NULL,
    payload json,
    payload_bytes bytea,
    content_type text,
    headers json,
    created_at timestamp with time zone NOT NULL,
    attempts integer NOT NULL,
    published_at timestamp with time zone DEFAULT now() NOT NULL
)
PARTITION BY RANGE (published_at);
CREATE FUNCTION outbox.history_partitions() RETURNS TABLE(partition regclass, begins_at timestamp with time zone, ends_at timestamp with time zone)
    LANGUAGE sql STABLE
    SET "TimeZone" TO 'UTC'
    SET "DateStyle" TO 'ISO'
    BEGIN ATOMIC
 SELECT (c.oid)::regclass AS oid,
     (b.bounds[1])::timestamp with time zone AS bounds,
     (b.bounds[2])::timestamp with time zone AS bounds
    FROM ((pg_inherits i
      JOIN pg_class c ON ((c.oid = i.inhrelid)))
      CROSS JOIN LATERAL regexp_match(pg_get_expr(c.relpartbound, c.oid), 'FROM \(''([^'']+)''\) TO \(''([^'']+)''\)'::text) b(bounds))
   WHERE ((i.inhparent = ('outbox.history'::regclass)::oid) AND (b.bounds IS NOT NULL));
END;
CREATE FUNCTION outbox.purge_history(before timestamp with time zone, page bigint, OUT partition text, OUT events bigint, OUT next bigint) RETURNS record
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'outbox', 'pg_temp'
    SET lock_timeout TO '100ms'
    AS $$
DECLARE
  pages constant bigint := 1000;
  past constant timestamptz := least(before, now());
BEGIN
  IF page * current_setting('block_size')::bigint < pg_relation_size('history_default') THEN
    DELETE FROM history_default AS h
     WHERE h.ctid >= format('(%s,0)', page)::tid AND h.ctid < format('(%s,0)', page + pages)::tid
       AND h.published_at < past;
    GET DIAGNOSTICS events = ROW_COUNT;
    next := page + pages;
    RETURN;
  END IF;
  events := 0;
  partition := (SELECT p.partition FROM history_partitions() AS p WHERE p.ends_at <= past ORDER BY p.ends_at LIMIT 1);
  IF partition IS NULL THEN
    RETURN;
  END IF;
  -- Dropping it locks the whole history. Whoever reads this partition is asked before that, and not waited for.
  EXECUTE format('LOCK TABLE %s IN ACCESS EXCLUSIVE MODE NOWAIT', partition);
  EXECUTE format('SELECT count(*) FROM (SELECT FROM %s LIMIT 10001) AS counted', partition) INTO events;
  IF events > 10000 THEN
    events := greatest(events, (SELECT c.reltuples::bigint FROM pg_class AS c WHERE c.oid = partition::regclass));
  END IF;
  EXECUTE format('DROP TABLE %s', partition);
  next := page;
END
$$;
CREATE TABLE outbox.dead_letters (
    id bigint NOT NULL,
    event_id uuid NOT NULL,
    aggregate_type text NOT NULL,
    aggregate_id text NOT NULL,
    event_type text NOT NULL,
    payload json,
    payload_bytes bytea,
    content_type text,
    headers json,
    created_at timestamp with time zone NOT NULL,
    attempts integer NOT NULL,
    reason_kind text NOT NULL,
    reason text NOT NULL,
    died_at timestamp with time zone DEFAULT now() NOT NULL,
    CONSTRAINT dead_letters_reason CHECK ((octet_length(reason) <= 4096))
);
CREATE FUNCTION outbox.redrive(event_id uuid) RETURNS boolean
    LANGUAGE sql
    BEGIN ATOMIC
 WITH moved AS (
          DELETE FROM outbox.dead_letters d
           WHERE (d.event_id = redrive.event_id)
           RETURNING d.id,
             d.event_id,
             d.aggregate_type,
             d.aggregate_id,
             d.event_type,
             d.payload,
             d.payload_bytes,
             d.content_type,
             d.headers,
             d.created_at,
             d.attempts,
             d.reason_kind,
             d.reason,
             d.died_at
         ), written AS (
          INSERT INTO outbox.events (event_id, aggregate_type, aggregate_id, event_type, payload, payload_bytes, content_type, headers, created_at)  SELECT m.event_id,
                     m.aggregate_type,
                     m.aggregate_id,
                     m.event_type,
                     m.payload,
                     m.payload_bytes,
                     m.content_type,
                     m.headers,
                     m.created_at
                    FROM moved m
                   ORDER BY m.id
         )
  SELECT (count(*) > 0)
    FROM moved;
END;
CREATE FUNCTION outbox.ring_doorbell() RETURNS trigger
    LANGUAGE plpgsql
    AS $$
BEGIN
  PERFORM pg_catalog.pg_notify('outbox_' || TG_RELID, '');
  RETURN NULL;
END
$$;
CREATE TABLE outbox._sqlx_migrations (
    version bigint NOT NULL,
    description text NOT NULL,
    installed_on timestamp with time zone DEFAULT now() NOT NULL,
    success boolean NOT NULL,
    checksum bytea NOT NULL,
    execution_time bigint NOT NULL
);
CREATE TABLE outbox.retries (
    id bigint NOT NULL,
    event_id uuid NOT NULL,
    bucket smallint NOT NULL,
    aggregate_type text NOT NULL,
    aggregate_id text NOT NULL,
    attempts integer DEFAULT 0 NOT NULL,
    crashes integer DEFAULT 0 NOT NULL,
    next_attempt_at timestamp with time zone DEFAULT now() NOT NULL,
    blocked boolean DEFAULT false NOT NULL,
    last_error_kind text,
    last_error text,
    updated_at timestamp with time zone DEFAULT now() NOT NULL,
    CONSTRAINT retries_attempts CHECK (((attempts >= 0) AND (crashes >= 0))),
    CONSTRAINT retries_bucket CHECK (((bucket >= 0) AND (bucket <= 63))),
    CONSTRAINT retries_last_error CHECK ((octet_length(last_error) <= 4096))
);
CREATE VIEW outbox.all_events AS
 SELECT e.id,
    e.event_id,
    e.aggregate_type,
    e.aggregate_id,
    e.event_type,
    e.payload,
    e.payload_bytes,
    e.content_type,
    e.headers,
    e.created_at,
        CASE
            WHEN (r.id IS NULL) THEN 'pending'::text
            WHEN r.blocked THEN 'blocked'::text
            ELSE 'retrying'::text
        END AS state,
    COALESCE(r.attempts, 0) AS attempts
   FROM (outbox.events e
     LEFT JOIN outbox.retries r ON (((r.id = e.id) AND (r.event_id = e.event_id))))
UNION ALL
 SELECT scheduled.id,
    scheduled.event_id,
    scheduled.aggregate_type,
    scheduled.aggregate_id,
    scheduled.event_type,
    scheduled.payload,
    scheduled.payload_bytes,
    scheduled.content_type,
    scheduled.headers,
    scheduled.created_at,
    'scheduled'::text AS state,
    0 AS attempts
   FROM outbox.scheduled
UNION ALL
 SELECT history.id,
    history.event_id,
    history.aggregate_type,
    history.aggregate_id,
    history.event_type,
    history.payload,
    history.payload_bytes,
    history.content_type,
    history.headers,
    history.created_at,
    'published'::text AS state,
    history.attempts
   FROM outbox.history
UNION ALL
 SELECT dead_letters.id,
    dead_letters.event_id,
    dead_letters.aggregate_type,
    dead_letters.aggregate_id,
    dead_letters.event_type,
    dead_letters.payload,
    dead_letters.payload_bytes,
    dead_letters.content_type,
    dead_letters.headers,
    dead_letters.created_at,
    'dead'::text AS state,
    dead_letters.attempts
   FROM outbox.dead_letters;
CREATE TABLE outbox.audit (
    id bigint NOT NULL,
    done_at timestamp with time zone DEFAULT now() NOT NULL,
    who text DEFAULT SESSION_USER NOT NULL,
    action text NOT NULL,
    filter json,
    affected bigint NOT NULL,
    reason text,
    os_user text
);
ALTER TABLE outbox.audit ALTER COLUMN id ADD GENERATED ALWAYS AS IDENTITY (
    SEQUENCE NAME outbox.audit_id_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);
CREATE TABLE outbox.buckets (
    route text NOT NULL,
    bucket smallint NOT NULL,
    owner uuid,
    token bigint DEFAULT 0 NOT NULL,
    deaths integer DEFAULT 0 NOT NULL,
    CONSTRAINT buckets_bucket CHECK (((bucket >= 0) AND (bucket <= 63))),
    CONSTRAINT buckets_deaths CHECK ((deaths >= 0)),
    CONSTRAINT buckets_route CHECK (((octet_length(route) >= 1) AND (octet_length(route) <= 63)))
);
CREATE TABLE outbox.config_in_force (
    one_row boolean DEFAULT true NOT NULL,
    fingerprint text,
    routes json,
    changed_at timestamp with time zone DEFAULT now() NOT NULL,
    CONSTRAINT config_in_force_one_row CHECK (one_row)
);
ALTER TABLE outbox.events ALTER COLUMN id ADD GENERATED ALWAYS AS IDENTITY (
    SEQUENCE NAME outbox.events_id_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);
CREATE TABLE outbox.history_20261225 (
    id bigint NOT NULL,
    event_id uuid NOT NULL,
    aggregate_type text NOT NULL,
    aggregate_id text NOT NULL,
    event_type text NOT NULL,
    payload json,
    payload_bytes bytea,
    content_type text,
    headers json,
    created_at timestamp with time zone NOT NULL,
    attempts integer NOT NULL,
    published_at timestamp with time zone DEFAULT NULL NOT NULL
);
CREATE TABLE outbox.history_20261226 (
    id bigint NOT NULL,
    event_id uuid NOT NULL,
    aggregate_type text NOT NULL,
    aggregate_id text NOT NULL,
    event_type text NOT NULL,
    payload json,
    payload_bytes bytea,
    content_type text,
    headers json,
    created_at timestamp with time zone NOT NULL,
    attempts integer NOT NULL,
    published_at timestamp with time zone DEFAULT NULL NOT NULL
);
CREATE TABLE outbox.history_20261227 (
    id bigint NOT NULL,
    event_id uuid NOT NULL,
    aggregate_type text NOT NULL,
    aggregate_id text NOT NULL,
    event_type text NOT NULL,
    payload json,
    payload_bytes bytea,
    content_type text,
    headers json,
    created_at timestamp with time zone NOT NULL,
    attempts integer NOT NULL,
    published_at timestamp with time zone DEFAULT NULL NOT NULL
);
CREATE TABLE outbox.history_20261228 (
    id bigint NOT NULL,
    event_id uuid NOT NULL,
    aggregate_type text NOT NULL,
    aggregate_id text NOT NULL,
    event_type text NOT NULL,
    payload json,
    payload_bytes bytea,
    content_type text,
    headers json,
    created_at timestamp with time zone NOT NULL,
    attempts integer NOT NULL,
    published_at timestamp with time zone DEFAULT NULL NOT NULL
);
CREATE TABLE outbox.history_default (
    id bigint NOT NULL,
    event_id uuid NOT NULL,
    aggregate_type text NOT NULL,
    aggregate_id text NOT NULL,
    event_type text NOT NULL,
    payload json,
    payload_bytes bytea,
    content_type text,
    headers json,
    created_at timestamp with time zone NOT NULL,
    attempts integer NOT NULL,
    published_at timestamp with time zone DEFAULT now() NOT NULL
);
CREATE TABLE outbox.relays (
    id uuid NOT NULL,
    route text NOT NULL,
    name text NOT NULL,
    lease_end timestamp with time zone NOT NULL,
    config_fingerprint text NOT NULL,
    version text NOT NULL,
    started_at timestamp with time zone DEFAULT now() NOT NULL,
    shares_until timestamp with time zone,
    condition json,
    renewed_at timestamp with time zone
);
ALTER TABLE outbox.scheduled ALTER COLUMN id ADD GENERATED ALWAYS AS IDENTITY (
    SEQUENCE NAME outbox.scheduled_id_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);
ALTER TABLE ONLY outbox.history ATTACH PARTITION outbox.history_20261225 FOR VALUES FROM ('2026-12-25 00:00:00+00') TO ('2026-12-26 00:00:00+00');
ALTER TABLE ONLY outbox.history ATTACH PARTITION outbox.history_20261226 FOR VALUES FROM ('2026-12-26 00:00:00+00') TO ('2026-12-27 00:00:00+00');
ALTER TABLE ONLY outbox.history ATTACH PARTITION outbox.history_20261227 FOR VALUES FROM ('2026-12-27 00:00:00+00') TO ('2026-12-28 00:00:00+00');
ALTER TABLE ONLY outbox.history ATTACH PARTITION outbox.history_20261228 FOR VALUES FROM ('2026-12-28 00:00:00+00') TO ('2026-12-29 00:00:00+00');
ALTER TABLE ONLY outbox.history ATTACH PARTITION outbox.history_default DEFAULT;
INSERT INTO outbox._sqlx_migrations VALUES (20261130000001, 'outbox', '2026-12-25 09:02:49.286424+00', true, '\x750d54b8f7b3af722555148dddf35c0842810b991a207c3062bcc542ca3d4c8b3691d9749de574289f8b9a5f6cd419df', -1);
INSERT INTO outbox._sqlx_migrations VALUES (20261201000001, 'doorbell', '2026-12-25 09:02:49.286424+00', true, '\x5faeef7865a7058709acfd0b7d8ae7b68ae86e56a70bec80dac1dbb05ff7504e97d898f89a9fe136cdadf90b29db1812', -1);
INSERT INTO outbox._sqlx_migrations VALUES (20261217000001, 'sharing', '2026-12-25 09:02:49.286424+00', true, '\x6f3bca85aa2a5001cd2ebac9ad25b0c22825ead8f02c41b810538bfe3a736043fde3fdb9ae2314922e0da58ab819a3fa', -1);
INSERT INTO outbox._sqlx_migrations VALUES (20261217000002, 'audit', '2026-12-25 09:02:49.286424+00', true, '\xac25ee14bf2e94b884e48f00c6fa856b7917362d7febbd0760918fffdad3536088c85cdc5eda1f73b59f07a3d5729490', -1);
INSERT INTO outbox._sqlx_migrations VALUES (20261217000003, 'condition', '2026-12-25 09:02:49.286424+00', true, '\xb846ac55b5247544c36620b40fe7d6f97bdd51df6d59cc9bea4637433b29f3e3fcadd89be39660a097d85dda20ec9916', -1);
INSERT INTO outbox._sqlx_migrations VALUES (20261217000005, 'history', '2026-12-25 09:02:49.286424+00', true, '\x29e80b0a8f6090e7cab5002202f0f966978f8378915271832d7ef03148e8832c9dbe88b7e80bc1e2c5680f48ad555210', -1);
INSERT INTO outbox._sqlx_migrations VALUES (20261218000001, 'cancel', '2026-12-25 09:02:49.286424+00', true, '\x2cb9345e36aa33216961b02a2a02197eab82a7378a3cfe7a623a6fc70bd3d88befcc6dda19257e9ef9307f9ae70fa0c4', -1);
INSERT INTO outbox._sqlx_migrations VALUES (20261223000001, 'doorbell_condition', '2026-12-25 09:02:49.286424+00', true, '\xfab56eda30bb638b6ad161365a37f5d7740243eb80273f26dc1d493661a1fe6118911e8c344cedb2785ba94816207d50', -1);
INSERT INTO outbox.buckets VALUES ('default', 0, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 1, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 2, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 3, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 4, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 5, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 6, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 7, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 8, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 9, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 10, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 11, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 12, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 13, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 14, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 15, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 16, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 17, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 18, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 19, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 20, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 21, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 22, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 23, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 24, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 25, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 26, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 27, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 28, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 29, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 30, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 31, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 32, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 33, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 34, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 35, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 36, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 37, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 38, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 39, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 40, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 41, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 42, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 43, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 44, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 45, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 46, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 47, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 48, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 49, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 50, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 51, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 52, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 53, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 54, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 55, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 56, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 57, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 58, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 59, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 60, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 61, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 62, NULL, 2, 0);
INSERT INTO outbox.buckets VALUES ('default', 63, NULL, 2, 0);
INSERT INTO outbox.config_in_force VALUES (true, 'dd53e02b105f56d1d990472288fb0695bc0db1915b3d3e9e1f42e2cc55574f85', '[{"name":"default","match":{}}]', '2026-12-25 09:02:49.814246+00');
INSERT INTO outbox.dead_letters VALUES (2, '01a2ac70-494d-7787-94f6-d396779b65ed', 'order', 'dead', 'dead', '{"total": 1.10}', NULL, NULL, '{"tenant":"ü"}', '2026-12-25 09:02:49.67737+00', 0, 'rejected', 'http://127.0.0.1:34677 answered 413 Payload Too Large (the body has 15 bytes, the headers 282)', '2026-12-25 09:02:49.957926+00');
INSERT INTO outbox.events OVERRIDING SYSTEM VALUE VALUES (3, '01a2ac70-5d0f-74fa-9d45-37ded19083fe', 'order', 'blocked', 'blocked', '{"total": 1.10}', NULL, NULL, '{"tenant":"ü"}', '2026-12-25 09:02:54.73531+00', DEFAULT);
INSERT INTO outbox.events OVERRIDING SYSTEM VALUE VALUES (4, '01a2ac70-5d2a-738e-b160-810757df9759', 'order', 'retrying', 'retrying', '{"total": 1.10}', NULL, NULL, '{"tenant":"ü"}', '2026-12-25 09:02:54.761898+00', DEFAULT);
INSERT INTO outbox.events OVERRIDING SYSTEM VALUE VALUES (5, '01a2ac70-70f4-7082-980f-8c8f5b233b1e', 'order', 'blocked', 'pending', '{"total": 1.10}', NULL, NULL, '{"tenant":"ü"}', '2026-12-25 09:02:59.828453+00', DEFAULT);
INSERT INTO outbox.history_20261225 VALUES (1, '01a2ac70-4911-7645-a327-f980c6a49930', 'order', 'published', 'published', '{"total": 1.10}', NULL, NULL, '{"tenant":"ü"}', '2026-12-25 09:02:49.617279+00', 0, '2026-12-25 09:02:49.936867+00');
INSERT INTO outbox.retries VALUES (3, '01a2ac70-5d0f-74fa-9d45-37ded19083fe', 4, 'order', 'blocked', 0, 0, '2026-12-25 09:02:54.870139+00', true, 'rejected', 'http://127.0.0.1:34677 answered 413 Payload Too Large (the body has 15 bytes, the headers 288)', '2026-12-25 09:02:54.868459+00');
INSERT INTO outbox.retries VALUES (4, '01a2ac70-5d2a-738e-b160-810757df9759', 23, 'order', 'retrying', 1, 0, '2026-12-25 09:03:54.870432+00', false, 'failed', 'http://127.0.0.1:34677 answered 400 Bad Request', '2026-12-25 09:02:54.868459+00');
INSERT INTO outbox.scheduled OVERRIDING SYSTEM VALUE VALUES (1, '01a2ac70-7119-7460-b12b-58d946a4419f', 'order', 'scheduled', 'scheduled', '{"total": 1.10}', NULL, NULL, '{"tenant":"ü"}', '2026-12-25 09:02:59.864176+00', '2026-12-25 09:02:59.868816+00');
SELECT pg_catalog.setval('outbox.audit_id_seq', 1, false);
SELECT pg_catalog.setval('outbox.events_id_seq', 5, true);
SELECT pg_catalog.setval('outbox.scheduled_id_seq', 1, true);
ALTER TABLE ONLY outbox._sqlx_migrations
    ADD CONSTRAINT _sqlx_migrations_pkey PRIMARY KEY (version);
ALTER TABLE ONLY outbox.audit
    ADD CONSTRAINT audit_pkey PRIMARY KEY (id);
ALTER TABLE ONLY outbox.buckets
    ADD CONSTRAINT buckets_pkey PRIMARY KEY (route, bucket);
ALTER TABLE ONLY outbox.config_in_force
    ADD CONSTRAINT config_in_force_pkey PRIMARY KEY (one_row);
ALTER TABLE ONLY outbox.dead_letters
    ADD CONSTRAINT dead_letters_pkey PRIMARY KEY (id, event_id, died_at);
ALTER TABLE ONLY outbox.events
    ADD CONSTRAINT events_pkey PRIMARY KEY (id);
ALTER TABLE ONLY outbox.relays
    ADD CONSTRAINT relays_pkey PRIMARY KEY (id);
ALTER TABLE ONLY outbox.retries
    ADD CONSTRAINT retries_pkey PRIMARY KEY (id);
ALTER TABLE ONLY outbox.scheduled
    ADD CONSTRAINT scheduled_event_id UNIQUE (event_id);
ALTER TABLE ONLY outbox.scheduled
    ADD CONSTRAINT scheduled_pkey PRIMARY KEY (id);
CREATE INDEX dead_letters_event_id ON outbox.dead_letters USING btree (event_id);
CREATE INDEX retries_next_attempt_at ON outbox.retries USING btree (next_attempt_at);
CREATE INDEX scheduled_due_at ON outbox.scheduled USING btree (due_at, id);
CREATE TRIGGER outbox_doorbell AFTER INSERT ON outbox.events FOR EACH STATEMENT WHEN ((NOT pg_try_advisory_xact_lock_shared(1869968482, ('outbox.events'::regclass)::integer))) EXECUTE FUNCTION outbox.ring_doorbell();
REVOKE ALL ON FUNCTION outbox.cancel(event_id uuid) FROM PUBLIC;
REVOKE ALL ON FUNCTION outbox.extend_history(by_month boolean) FROM PUBLIC;
REVOKE ALL ON FUNCTION outbox.purge_history(before timestamp with time zone, page bigint, OUT partition text, OUT events bigint, OUT next bigint) FROM PUBLIC;
