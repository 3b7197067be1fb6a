-- The cut-over functions and recipes that docs/guides/migrating.md once contained. Databases still have them installed, so
-- never edit this file.

BEGIN;
CREATE SCHEMA cutover;

-- Converts text to the type of `target`. Invalid input gives NULL, or an error if `required`.
CREATE FUNCTION cutover.parse(value text, target anyelement, required boolean DEFAULT false) RETURNS anyelement
LANGUAGE plpgsql STABLE AS $$
BEGIN
  target := value;
  RETURN target;
EXCEPTION WHEN data_exception OR program_limit_exceeded THEN
  IF required THEN RAISE; END IF;
  RETURN NULL;
END $$;

CREATE FUNCTION cutover.enqueue(id text, aggregate_type text, aggregate_id text, event_type text, payload anyelement)
RETURNS uuid LANGUAGE plpgsql AS $$
DECLARE
  kind regtype := pg_typeof(coalesce(payload, NULL)); -- the base type of a domain
  event_id uuid := cutover.parse(id, NULL::uuid);
  headers jsonb := jsonb_strip_nulls(jsonb_build_object('outbox-id', nullif(id, event_id::text)));
  body json;
  bytes bytea;
  content_type text;
BEGIN
  IF kind <> ALL ('{json,jsonb,text,varchar,bytea}'::regtype[]) THEN
    RAISE 'unsupported payload type %; convert it in cutover.forward', kind;
  ELSIF payload IS NULL THEN
    body := 'null';
    headers := headers || '{"outbox-null-payload": "true"}';
  ELSIF kind = 'bytea'::regtype THEN
    bytes := payload;
  ELSE
    body := cutover.parse(payload::text, NULL::json);
    IF body IS NULL THEN
      bytes := convert_to(payload::text, 'UTF8');
      content_type := 'text/plain; charset=utf-8';
    END IF;
  END IF;
  RETURN outbox.enqueue(aggregate_type, aggregate_id, event_type, body, nullif(headers, '{}')::json,
                        event_id, bytes, content_type);
END $$;

CREATE FUNCTION cutover.old_id(e outbox.events) RETURNS text
STABLE RETURN coalesce(e.headers ->> 'outbox-id', e.event_id::text);

CREATE FUNCTION cutover.old_payload(e outbox.events, target anyelement) RETURNS anyelement
LANGUAGE sql STABLE AS $$
  SELECT cutover.parse(CASE WHEN e.headers ->> 'outbox-null-payload' = 'true' THEN NULL
                            WHEN pg_typeof(coalesce(target, NULL)) = 'bytea'::regtype THEN bytes::text
                            ELSE convert_from(bytes, 'UTF8') END, target, true)
    FROM coalesce(e.payload_bytes, convert_to(e.payload::text, 'UTF8')) AS bytes
$$;

CREATE FUNCTION cutover.on_insert() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
  IF TG_WHEN = 'BEFORE' THEN
    RETURN jsonb_populate_record(NEW, TG_ARGV[0]::jsonb);
  END IF;
  PERFORM cutover.forward(NEW);
  RETURN NULL;
END $$;

-- Tests cutover.forward with the trigger's privileges, then installs the trigger.
CREATE FUNCTION cutover.start_forwarding(source regclass, sample regclass DEFAULT NULL) RETURNS void
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
  BEGIN
    EXECUTE format('SELECT cutover.forward(NULL::%s)', source);
    RAISE SQLSTATE 'UNDO0';
  EXCEPTION WHEN not_null_violation OR SQLSTATE 'UNDO0' THEN -- types and privileges were accepted
  END;
  BEGIN
    EXECUTE format('SELECT cutover.forward((r.*)::text::%s) FROM %s AS r LIMIT 100', source, coalesce(sample, source));
    RAISE SQLSTATE 'UNDO0';
  EXCEPTION WHEN SQLSTATE 'UNDO0' THEN -- discards the test events
  END;
  EXECUTE format('CREATE TRIGGER to_outbox AFTER INSERT ON %s FOR EACH ROW EXECUTE FUNCTION cutover.on_insert()', source);
END $$;

-- Checks the column values in `marker`, then sets them on every new row so that the old relay skips it.
CREATE FUNCTION cutover.mark_published(source regclass, marker jsonb) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  col record;
  rule text;
  accepted boolean;
BEGIN
  FOR col IN SELECT * FROM jsonb_each_text(marker) LEFT JOIN pg_attribute ON attrelid = source AND attname = key LOOP
    EXECUTE format('UPDATE %s SET %I = %L WHERE false', source, col.key, col.value);
    EXECUTE format('SELECT %L::%s', col.value, col.atttypid::regtype);
    IF EXISTS (SELECT FROM pg_constraint WHERE conrelid = source AND contype = 'f' AND col.attnum = ANY (conkey))
       OR EXISTS (SELECT FROM pg_partition_tree(source) WHERE pg_get_partkeydef(relid) ~ ('\m' || col.key || '\M')) THEN
      RAISE 'column % is part of a foreign key or partition key', col.key;
    END IF;
    FOR rule IN SELECT pg_get_expr(conbin, conrelid) FROM pg_constraint
                 WHERE conrelid = source AND contype = 'c' AND col.attnum = ANY (conkey) LOOP
      EXECUTE format('SELECT %s FROM jsonb_populate_record(NULL::%s, $1)', rule, source) INTO accepted USING marker;
      IF NOT accepted THEN RAISE '% violates check constraint %', marker, rule; END IF;
    END LOOP;
  END LOOP;
  EXECUTE format('CREATE TRIGGER mark_published BEFORE INSERT ON %s FOR EACH ROW EXECUTE FUNCTION cutover.on_insert(%L)',
                 source, marker);
END $$;

REVOKE ALL ON ALL FUNCTIONS IN SCHEMA cutover FROM PUBLIC;
COMMIT;

BEGIN;
SET LOCAL lock_timeout = '500ms';
ALTER TABLE outboxevent RENAME TO outboxevent_before;
CREATE UNLOGGED TABLE outboxevent (LIKE outboxevent_before INCLUDING ALL EXCLUDING IDENTITY);

-- Copy privileges and keep using the old identity sequences.
DO $$
DECLARE
  original regclass := 'outboxevent_before';
  statement text;
BEGIN
  IF EXISTS (SELECT FROM pg_trigger WHERE tgrelid = original AND NOT tgisinternal)
     OR (SELECT relrowsecurity FROM pg_class WHERE oid = original) THEN
    RAISE 'outboxevent has triggers or row security; replace this check with statements that recreate them';
  END IF;
  FOR statement IN
    WITH acls (columns, acl) AS (
      SELECT '', coalesce(relacl, acldefault('r', relowner)) FROM pg_class WHERE oid = original
      UNION ALL
      SELECT format('(%I)', attname), attacl FROM pg_attribute WHERE attrelid = original AND NOT attisdropped
    ), grants (privilege, columns, grantee) AS (
      SELECT privilege_type, columns, CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END
        FROM acls, aclexplode(acl)
    ), identities (col, seq) AS (
      SELECT attname, pg_get_serial_sequence(original::text, attname)
        FROM pg_attribute WHERE attrelid = original AND attidentity <> '' AND NOT attisdropped
    )
    SELECT format('GRANT %s %s ON outboxevent TO %s', privilege, columns, grantee) FROM grants
    UNION ALL
    SELECT format('ALTER TABLE outboxevent ALTER %I SET DEFAULT nextval(%L)', col, seq) FROM identities
    UNION ALL
    SELECT format('GRANT USAGE ON SEQUENCE %s TO %s', seq, grantee) FROM identities, grants WHERE privilege = 'INSERT'
  LOOP
    EXECUTE statement;
  END LOOP;
END $$;

CREATE FUNCTION cutover.forward(r outboxevent) RETURNS uuid
RETURN cutover.enqueue((r).id::text, (r).aggregatetype::text, (r).aggregateid::text, (r).type::text, (r).payload);
SELECT cutover.start_forwarding('outboxevent', sample => 'outboxevent_before');
COMMIT;

BEGIN;
SET LOCAL lock_timeout = '500ms';
CREATE FUNCTION cutover.forward(r outbox_events) RETURNS uuid
RETURN cutover.enqueue((r).id::text, (r).aggregate_type::text, (r).aggregate_id::text, (r).event_type::text, (r).payload);
SELECT cutover.start_forwarding('outbox_events');
SELECT cutover.mark_published('outbox_events', '{"processed_at": "now"}');
COMMIT;

BEGIN;
SET LOCAL lock_timeout = '500ms';
CREATE FUNCTION cutover.forward(r outbox) RETURNS uuid
RETURN cutover.enqueue((r).id::text, (r).aggregate_type::text, (r).aggregate_id::text, (r).event_type::text, (r).payload);
SELECT cutover.start_forwarding('outbox');
SELECT cutover.mark_published('outbox', '{"status": "sent"}');
COMMIT;
