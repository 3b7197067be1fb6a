-- Called by: Cutover::new, to start the cut-over script. Creates the table's cut-over schema.
-- A placeholder must never appear in a string, a comment or a dollar-quoted body, because its value could end them.
-- Index: none. Locks: AccessShareLock on the outbox tables.

-- Forwards each new row of the table to the outbox. Run this script as the table's owner.
-- The owner needs CREATE on the database, the operator role for this script and the later steps, and the producer role
-- for as long as the trigger exists.
-- All routes of the outbox are then paused until the drain step reports `drained`.
-- After any error, including a lock timeout, nothing has changed.
BEGIN ISOLATION LEVEL READ COMMITTED;
SET LOCAL lock_timeout = '500ms';
SET LOCAL DateStyle = 'ISO';
CREATE SCHEMA {cutover};
SET LOCAL search_path = pg_catalog, {cutover}, pg_temp;

-- The mapping. Each source is a list of alternatives, in which "cell" is a position in "columns", counted from 1.
CREATE FUNCTION {cutover}.mapping() RETURNS jsonb IMMUTABLE RETURN {mapping}::jsonb;

CREATE FUNCTION {cutover}.old_table() RETURNS regclass STABLE RETURN {table_literal}::regclass;

CREATE FUNCTION {cutover}.role_name(grantee oid) RETURNS text STABLE
RETURN CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END;

-- Default privileges must not open this schema, whose views act with the owner's privileges.
DO $$
DECLARE
  statement text;
BEGIN
  FOR statement IN
    SELECT DISTINCT format('REVOKE ALL ON SCHEMA %I FROM %s', nspname, role_name(grantee))
      FROM pg_namespace, aclexplode(nspacl) WHERE nspname = (current_schemas(false))[2] AND grantee <> nspowner
  LOOP
    EXECUTE statement;
  END LOOP;
END $$;

CREATE VIEW {cutover}.cutover_events AS
  SELECT id, event_id, aggregate_type, aggregate_id, event_type, payload, payload_bytes, content_type, headers,
         created_at
    FROM {schema}.events;

CREATE VIEW {cutover}.cutover_scheduled AS
  SELECT id, event_id, aggregate_type, aggregate_id, event_type, payload, payload_bytes, content_type, headers,
         created_at, due_at
    FROM {schema}.scheduled;

CREATE VIEW {cutover}.cutover_pending AS
  SELECT *, NULL::timestamptz AS due_at FROM {cutover}.cutover_events
  UNION ALL
  SELECT * FROM {cutover}.cutover_scheduled;
