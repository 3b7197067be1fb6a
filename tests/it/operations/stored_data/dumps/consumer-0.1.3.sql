-- pg_dump of a Rust consumer of 0.1.3, with a handled event, a dead letter, an undecodable message and a backlog.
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
CREATE SCHEMA consumer_billing;
CREATE SCHEMA inbox;


SET default_tablespace = '';

SET default_table_access_method = heap;
CREATE TABLE consumer_billing.scheduled (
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
CREATE FUNCTION consumer_billing.cancel(event_id uuid) RETURNS boolean
    LANGUAGE sql SECURITY DEFINER
    BEGIN ATOMIC
 WITH cancelled AS (
          DELETE FROM consumer_billing.scheduled s
           WHERE (s.event_id = cancel.event_id)
           RETURNING s.id
         )
  SELECT (count(*) > 0)
    FROM cancelled;
END;
CREATE TABLE consumer_billing.events (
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
COMMENT ON TABLE consumer_billing.events IS 'Events that are committed and not yet confirmed by a broker. Insert here, in your transaction.';
COMMENT ON COLUMN consumer_billing.events.id IS 'The order in which events are delivered. Never written by hand.';
COMMENT ON COLUMN consumer_billing.events.payload IS 'One JSON value, delivered byte for byte. Exactly one of payload and payload_bytes is set.';
COMMENT ON COLUMN consumer_billing.events.headers IS 'A flat JSON object of strings.';
CREATE FUNCTION consumer_billing.enqueue(aggregate_type text, aggregate_id text, event_type text, payload json DEFAULT NULL::json, headers json DEFAULT NULL::json, event_id uuid DEFAULT NULL::uuid, payload_bytes bytea DEFAULT NULL::bytea, content_type text DEFAULT NULL::text) RETURNS uuid
    LANGUAGE sql
    BEGIN ATOMIC
 WITH chosen AS MATERIALIZED (
          SELECT COALESCE(enqueue.event_id, gen_random_uuid()) AS event_id
         ), written AS (
          INSERT INTO consumer_billing.events (event_id, aggregate_type, aggregate_id, event_type, payload, payload_bytes, content_type, headers)  SELECT chosen_1.event_id,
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
CREATE FUNCTION consumer_billing.enqueue_jsonb(aggregate_type text, aggregate_id text, event_type text, payload jsonb, headers jsonb DEFAULT NULL::jsonb, event_id uuid DEFAULT NULL::uuid) RETURNS uuid
    LANGUAGE sql
    RETURN consumer_billing.enqueue(aggregate_type, aggregate_id, event_type, (payload)::json, (headers)::json, event_id);
CREATE FUNCTION consumer_billing.extend_history(by_month boolean) RETURNS boolean
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'consumer_billing', 'pg_temp'
    SET "TimeZone" TO 'UTC'
    SET "DateStyle" TO 'ISO'
    SET lock_timeout TO '100ms'
    AS $_$
DECLARE
  little constant boolean := pg_table_size('history_default') < 8 * 1024 * 1024;
  unit constant text := CASE WHEN by_month THEN 'month' ELSE 'day' END;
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
  EXECUTE format('ALTER TABLE %I REPLICA IDENTITY FULL', child);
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
CREATE TABLE consumer_billing.history (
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

ALTER TABLE ONLY consumer_billing.history REPLICA IDENTITY FULL;
CREATE FUNCTION consumer_billing.history_partitions() RETURNS TABLE(partition regclass, begins_at timestamp with time zone, ends_at timestamp with time zone)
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
   WHERE ((i.inhparent = ('consumer_billing.history'::regclass)::oid) AND (b.bounds IS NOT NULL));
END;
CREATE FUNCTION consumer_billing.purge_history(before timestamp with time zone, page bigint, OUT partition text, OUT events bigint, OUT next bigint) RETURNS record
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'consumer_billing', 'pg_temp'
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
CREATE TABLE consumer_billing.dead_letters (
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
CREATE FUNCTION consumer_billing.redrive(event_id uuid) RETURNS boolean
    LANGUAGE sql
    BEGIN ATOMIC
 WITH moved AS (
          DELETE FROM consumer_billing.dead_letters d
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
          INSERT INTO consumer_billing.events (event_id, aggregate_type, aggregate_id, event_type, payload, payload_bytes, content_type, headers, created_at)  SELECT m.event_id,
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
CREATE FUNCTION consumer_billing.ring_doorbell() RETURNS trigger
    LANGUAGE plpgsql
    AS $$
BEGIN
  PERFORM pg_catalog.pg_notify('outbox_' || TG_RELID, '');
  RETURN NULL;
END
$$;
COMMENT ON FUNCTION consumer_billing.ring_doorbell() IS 'Wakes a sleeping relay when this transaction commits.';
CREATE TABLE consumer_billing._sqlx_migrations (
    version bigint NOT NULL,
    description text NOT NULL,
    installed_on timestamp with time zone DEFAULT now() NOT NULL,
    success boolean NOT NULL,
    checksum bytea NOT NULL,
    execution_time bigint NOT NULL
);
CREATE TABLE consumer_billing.retries (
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
CREATE VIEW consumer_billing.all_events AS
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
   FROM (consumer_billing.events e
     LEFT JOIN consumer_billing.retries r ON (((r.id = e.id) AND (r.event_id = e.event_id))))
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
   FROM consumer_billing.scheduled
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
   FROM consumer_billing.history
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
   FROM consumer_billing.dead_letters;
CREATE TABLE consumer_billing.audit (
    id bigint NOT NULL,
    done_at timestamp with time zone DEFAULT now() NOT NULL,
    who text DEFAULT SESSION_USER NOT NULL,
    action text NOT NULL,
    filter json,
    affected bigint NOT NULL,
    reason text,
    os_user text
);
COMMENT ON COLUMN consumer_billing.audit.who IS 'The user who was logged in to the database.';
COMMENT ON COLUMN consumer_billing.audit.os_user IS 'The user of the operating system, as their program told it: a hint, no proof.';
ALTER TABLE consumer_billing.audit ALTER COLUMN id ADD GENERATED ALWAYS AS IDENTITY (
    SEQUENCE NAME consumer_billing.audit_id_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);
CREATE TABLE consumer_billing.buckets (
    route text NOT NULL,
    bucket smallint NOT NULL,
    owner uuid,
    token bigint DEFAULT 0 NOT NULL,
    deaths integer DEFAULT 0 NOT NULL,
    CONSTRAINT buckets_bucket CHECK (((bucket >= 0) AND (bucket <= 63))),
    CONSTRAINT buckets_deaths CHECK ((deaths >= 0)),
    CONSTRAINT buckets_route CHECK (((octet_length(route) >= 1) AND (octet_length(route) <= 63)))
);
CREATE TABLE consumer_billing.capture_position (
    lsn pg_lsn DEFAULT '0/0'::pg_lsn NOT NULL,
    done bigint DEFAULT 0 NOT NULL,
    state text DEFAULT 'off'::text NOT NULL,
    slot text,
    prefix text,
    system_identifier text,
    fingerprint text,
    gap_reason text,
    CONSTRAINT capture_position_state CHECK ((state = ANY (ARRAY['off'::text, 'on'::text, 'gap'::text])))
);
COMMENT ON TABLE consumer_billing.capture_position IS 'Copied into events: all transactions that commit below lsn, and the first done items of the transaction at lsn.';
CREATE TABLE consumer_billing.config_in_force (
    one_row boolean DEFAULT true NOT NULL,
    fingerprint text,
    routes json,
    changed_at timestamp with time zone DEFAULT now() NOT NULL,
    paused_routes jsonb DEFAULT '{}'::jsonb NOT NULL,
    CONSTRAINT config_in_force_one_row CHECK (one_row)
);
COMMENT ON COLUMN consumer_billing.config_in_force.paused_routes IS 'Routes that an operator has paused, keyed by name.';
ALTER TABLE consumer_billing.events ALTER COLUMN id ADD GENERATED ALWAYS AS IDENTITY (
    SEQUENCE NAME consumer_billing.events_id_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);
CREATE TABLE consumer_billing.handled_types (
    aggregate_type text NOT NULL,
    event_type text NOT NULL,
    seen_at timestamp with time zone DEFAULT now() NOT NULL
);
CREATE TABLE consumer_billing.history_default (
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

ALTER TABLE ONLY consumer_billing.history_default REPLICA IDENTITY FULL;
CREATE TABLE consumer_billing.relays (
    id uuid NOT NULL,
    route text NOT NULL,
    name text NOT NULL,
    lease_end timestamp with time zone NOT NULL,
    config_fingerprint text NOT NULL,
    version text NOT NULL,
    started_at timestamp with time zone DEFAULT now() NOT NULL,
    shares_until timestamp with time zone,
    condition json,
    renewed_at timestamp with time zone,
    supports_pause boolean DEFAULT false NOT NULL
);
COMMENT ON COLUMN consumer_billing.relays.shares_until IS 'Until then it counts among those that share the route; null while it is new. Its lease, and what it owns, last longer.';
COMMENT ON COLUMN consumer_billing.relays.condition IS 'How the route stood with this relay at renewed_at; `outbox-relay status` shows it.';
COMMENT ON COLUMN consumer_billing.relays.supports_pause IS 'False for older relays, which keep publishing on a paused route.';
ALTER TABLE consumer_billing.scheduled ALTER COLUMN id ADD GENERATED ALWAYS AS IDENTITY (
    SEQUENCE NAME consumer_billing.scheduled_id_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);
CREATE TABLE inbox.processed_events (
    consumer text NOT NULL,
    event_id uuid NOT NULL,
    processed_at timestamp with time zone DEFAULT now() NOT NULL,
    CONSTRAINT processed_events_consumer_check CHECK (((octet_length(consumer) >= 1) AND (octet_length(consumer) <= 255)))
);
ALTER TABLE ONLY consumer_billing.history ATTACH PARTITION consumer_billing.history_default DEFAULT;
INSERT INTO consumer_billing._sqlx_migrations VALUES
	(20261130000001, 'outbox', '2027-01-05 11:25:25.752072+00', true, '\x750d54b8f7b3af722555148dddf35c0842810b991a207c3062bcc542ca3d4c8b3691d9749de574289f8b9a5f6cd419df', -1),
	(20261201000001, 'doorbell', '2027-01-05 11:25:25.752072+00', true, '\x5faeef7865a7058709acfd0b7d8ae7b68ae86e56a70bec80dac1dbb05ff7504e97d898f89a9fe136cdadf90b29db1812', -1),
	(20261217000001, 'sharing', '2027-01-05 11:25:25.752072+00', true, '\x6f3bca85aa2a5001cd2ebac9ad25b0c22825ead8f02c41b810538bfe3a736043fde3fdb9ae2314922e0da58ab819a3fa', -1),
	(20261217000002, 'audit', '2027-01-05 11:25:25.752072+00', true, '\xac25ee14bf2e94b884e48f00c6fa856b7917362d7febbd0760918fffdad3536088c85cdc5eda1f73b59f07a3d5729490', -1),
	(20261217000003, 'condition', '2027-01-05 11:25:25.752072+00', true, '\xb846ac55b5247544c36620b40fe7d6f97bdd51df6d59cc9bea4637433b29f3e3fcadd89be39660a097d85dda20ec9916', -1),
	(20261217000005, 'history', '2027-01-05 11:25:25.752072+00', true, '\x29e80b0a8f6090e7cab5002202f0f966978f8378915271832d7ef03148e8832c9dbe88b7e80bc1e2c5680f48ad555210', -1),
	(20261218000001, 'cancel', '2027-01-05 11:25:25.752072+00', true, '\x2cb9345e36aa33216961b02a2a02197eab82a7378a3cfe7a623a6fc70bd3d88befcc6dda19257e9ef9307f9ae70fa0c4', -1),
	(20261223000001, 'doorbell_condition', '2027-01-05 11:25:25.752072+00', true, '\xfab56eda30bb638b6ad161365a37f5d7740243eb80273f26dc1d493661a1fe6118911e8c344cedb2785ba94816207d50', -1),
	(20261225000001, 'replica_identity', '2027-01-05 11:25:25.752072+00', true, '\xd3a9e6988360c1cdd155070b6da651fd8b70ac94b53c5f4229dc46dada607d1c2201f2b9d092bfa6096f8c955e793e0a', -1),
	(20261225000002, 'enqueue_jsonb', '2027-01-05 11:25:25.752072+00', true, '\x2b0f5cb30da07ea178588c912688b1d5cf8d81aedf6d935d3500d8da51d656c2a18376537e38673e0314fc50481004b1', -1),
	(20261225000003, 'route_pause', '2027-01-05 11:25:25.752072+00', true, '\x7fce472e006f2a81feb2e28243ee45ef92b70f30a25698582d22b15320a402e5ac22aa302327a6e0691d859b141006b4', -1),
	(20261225000004, 'capture', '2027-01-05 11:25:25.752072+00', true, '\x4b6aed6b55e57b1ad6e21ed1e4599ae4031f250193853046145669d05b175fb4ed36d139e1d79a278998ba6d438eddcd', -1);
INSERT INTO consumer_billing.buckets VALUES
	('billing', 0, NULL, 1, 0), ('billing', 1, NULL, 1, 0), ('billing', 2, NULL, 1, 0), ('billing', 3, NULL, 1, 0),
	('billing', 4, NULL, 1, 0), ('billing', 5, NULL, 1, 0), ('billing', 6, NULL, 1, 0), ('billing', 7, NULL, 1, 0),
	('billing', 8, NULL, 1, 0), ('billing', 9, NULL, 1, 0), ('billing', 10, NULL, 1, 0), ('billing', 11, NULL, 1, 0),
	('billing', 12, NULL, 1, 0), ('billing', 13, NULL, 1, 0), ('billing', 14, NULL, 1, 0), ('billing', 15, NULL, 1, 0),
	('billing', 16, NULL, 1, 0), ('billing', 17, NULL, 1, 0), ('billing', 18, NULL, 1, 0), ('billing', 19, NULL, 1, 0),
	('billing', 20, NULL, 1, 0), ('billing', 21, NULL, 1, 0), ('billing', 22, NULL, 1, 0), ('billing', 23, NULL, 1, 0),
	('billing', 24, NULL, 1, 0), ('billing', 25, NULL, 1, 0), ('billing', 26, NULL, 1, 0), ('billing', 27, NULL, 1, 0),
	('billing', 28, NULL, 1, 0), ('billing', 29, NULL, 1, 0), ('billing', 30, NULL, 1, 0), ('billing', 31, NULL, 1, 0),
	('billing', 32, NULL, 1, 0), ('billing', 33, NULL, 1, 0), ('billing', 34, NULL, 1, 0), ('billing', 35, NULL, 1, 0),
	('billing', 36, NULL, 1, 0), ('billing', 37, NULL, 1, 0), ('billing', 38, NULL, 1, 0), ('billing', 39, NULL, 1, 0),
	('billing', 40, NULL, 1, 0), ('billing', 41, NULL, 1, 0), ('billing', 42, NULL, 1, 0), ('billing', 43, NULL, 1, 0),
	('billing', 44, NULL, 1, 0), ('billing', 45, NULL, 1, 0), ('billing', 46, NULL, 1, 0), ('billing', 47, NULL, 1, 0),
	('billing', 48, NULL, 1, 0), ('billing', 49, NULL, 1, 0), ('billing', 50, NULL, 1, 0), ('billing', 51, NULL, 1, 0),
	('billing', 52, NULL, 1, 0), ('billing', 53, NULL, 1, 0), ('billing', 54, NULL, 1, 0), ('billing', 55, NULL, 1, 0),
	('billing', 56, NULL, 1, 0), ('billing', 57, NULL, 1, 0), ('billing', 58, NULL, 1, 0), ('billing', 59, NULL, 1, 0),
	('billing', 60, NULL, 1, 0), ('billing', 61, NULL, 1, 0), ('billing', 62, NULL, 1, 0), ('billing', 63, NULL, 1, 0);
INSERT INTO consumer_billing.capture_position VALUES
	('0/0', 0, 'off', NULL, NULL, NULL, NULL, NULL);
INSERT INTO consumer_billing.config_in_force VALUES
	(true, 'c6783466186036bfcfdb479909334891d87b92cddb04eca826977c218cdef2b1', '[{"name":"billing","match":{}}]', '2027-01-05 11:25:25.921833+00', '{}');
INSERT INTO consumer_billing.dead_letters VALUES
	(1, '1e87360a-2b37-b8c9-0873-db2a4215ddf3', 'undecodable', '1e87360a-2b37-b8c9-0873-db2a4215ddf3', 'undecodable', NULL, '\x37', NULL, '{"outbox-defect":{"reason":"the header `event-id` is missing; other producers'' messages need `with_mapping`"},"outbox-original":"{\"headers\":{\"step\":\"mapped\"},\"key\":null,\"position\":\"01a2e598-cb5c-730c-9dba-b17914cf89df\",\"topic\":\"memory\"}","step":"mapped"}', '2027-01-05 11:25:25.915845+00', 0, 'undecodable', 'the header `event-id` is missing; other producers'' messages need `with_mapping`', '2027-01-05 11:25:26.008965+00'),
	(3, '00000000-0000-4000-8000-000000000002', 'order', '7', 'changed', '{"order":7,"step":"dead"}', NULL, NULL, '{"tenant":"acme"}', '2027-01-05 11:25:25.727153+00', 0, 'rejected', 'out of stock', '2027-01-05 11:25:26.012523+00');
INSERT INTO consumer_billing.events OVERRIDING SYSTEM VALUE VALUES
	(4, '00000000-0000-4000-8000-000000000003', 'order', '7', 'changed', '{"order":7,"step":"first"}', NULL, NULL, '{"tenant":"acme"}', '2027-01-05 11:25:25.727175+00', DEFAULT),
	(5, '00000000-0000-4000-8000-000000000004', 'order', '7', 'changed', '{"order":7,"step":"second"}', NULL, NULL, '{"tenant":"acme"}', '2027-01-05 11:25:25.727184+00', DEFAULT);
INSERT INTO consumer_billing.handled_types VALUES
	('order', 'changed', '2027-01-05 11:25:25.866539+00');
INSERT INTO inbox.processed_events VALUES
	('billing', '1e87360a-2b37-b8c9-0873-db2a4215ddf3', '2027-01-05 11:25:25.915845+00'),
	('billing', '00000000-0000-4000-8000-000000000001', '2027-01-05 11:25:25.915845+00'),
	('billing', '00000000-0000-4000-8000-000000000002', '2027-01-05 11:25:25.915845+00'),
	('billing', '00000000-0000-4000-8000-000000000003', '2027-01-05 11:25:25.915845+00'),
	('billing', '00000000-0000-4000-8000-000000000004', '2027-01-05 11:25:25.915845+00');
SELECT pg_catalog.setval('consumer_billing.audit_id_seq', 1, false);
SELECT pg_catalog.setval('consumer_billing.events_id_seq', 5, true);
SELECT pg_catalog.setval('consumer_billing.scheduled_id_seq', 1, false);
ALTER TABLE ONLY consumer_billing._sqlx_migrations
    ADD CONSTRAINT _sqlx_migrations_pkey PRIMARY KEY (version);
ALTER TABLE ONLY consumer_billing.audit
    ADD CONSTRAINT audit_pkey PRIMARY KEY (id);
ALTER TABLE ONLY consumer_billing.buckets
    ADD CONSTRAINT buckets_pkey PRIMARY KEY (route, bucket);
ALTER TABLE ONLY consumer_billing.capture_position
    ADD CONSTRAINT capture_position_pkey PRIMARY KEY (lsn, done);
ALTER TABLE ONLY consumer_billing.config_in_force
    ADD CONSTRAINT config_in_force_pkey PRIMARY KEY (one_row);
ALTER TABLE ONLY consumer_billing.dead_letters
    ADD CONSTRAINT dead_letters_pkey PRIMARY KEY (id, event_id, died_at);
ALTER TABLE ONLY consumer_billing.events
    ADD CONSTRAINT events_pkey PRIMARY KEY (id);
ALTER TABLE ONLY consumer_billing.handled_types
    ADD CONSTRAINT handled_types_pkey PRIMARY KEY (aggregate_type, event_type);
ALTER TABLE ONLY consumer_billing.relays
    ADD CONSTRAINT relays_pkey PRIMARY KEY (id);
ALTER TABLE ONLY consumer_billing.retries
    ADD CONSTRAINT retries_pkey PRIMARY KEY (id);
ALTER TABLE ONLY consumer_billing.scheduled
    ADD CONSTRAINT scheduled_event_id UNIQUE (event_id);
ALTER TABLE ONLY consumer_billing.scheduled
    ADD CONSTRAINT scheduled_pkey PRIMARY KEY (id);
ALTER TABLE ONLY inbox.processed_events
    ADD CONSTRAINT processed_events_pkey PRIMARY KEY (consumer, event_id);
CREATE INDEX dead_letters_event_id ON consumer_billing.dead_letters USING btree (event_id);
CREATE INDEX retries_next_attempt_at ON consumer_billing.retries USING btree (next_attempt_at);
CREATE INDEX scheduled_due_at ON consumer_billing.scheduled USING btree (due_at, id);
CREATE INDEX processed_events_processed_at ON inbox.processed_events USING btree (processed_at);
CREATE TRIGGER outbox_doorbell AFTER INSERT ON consumer_billing.events FOR EACH STATEMENT WHEN ((NOT pg_try_advisory_xact_lock_shared(1869968482, ('consumer_billing.events'::regclass)::integer))) EXECUTE FUNCTION consumer_billing.ring_doorbell();
REVOKE ALL ON FUNCTION consumer_billing.cancel(event_id uuid) FROM PUBLIC;
REVOKE ALL ON FUNCTION consumer_billing.extend_history(by_month boolean) FROM PUBLIC;
REVOKE ALL ON FUNCTION consumer_billing.purge_history(before timestamp with time zone, page bigint, OUT partition text, OUT events bigint, OUT next bigint) FROM PUBLIC;
