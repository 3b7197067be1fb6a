-- Called by: Cutover::new, before the table is locked. Pauses every route, present and future, and waits until the
-- running relays have noticed. The outbox's tables are named at run time, so that no object here depends on them.
-- Index: none (a row per relay and route). Locks: the row of config_in_force, and the advisory locks of hold_relays.sql.

-- ==== Installation: pause the routes until the old relay has drained ====

CREATE FUNCTION {cutover}.pause_name() RETURNS text IMMUTABLE RETURN {pause_name};

CREATE FUNCTION {cutover}.outbox_schema() RETURNS regnamespace STABLE
RETURN (SELECT relnamespace FROM pg_class WHERE oid = {events_literal}::regclass);

-- A relay reads the pauses when it renews its lease. Until this transaction ends, it takes these locks for a pause.
CREATE FUNCTION {cutover}.hold_relays(held uuid[]) RETURNS uuid[] LANGUAGE plpgsql AS $$
DECLARE
  live constant text := format('FROM %s.relays WHERE lease_end >= clock_timestamp()', outbox_schema());
  joined uuid[];
  since timestamptz;
  unaware text;
BEGIN
  EXECUTE format('SELECT min(name) %s AND version LIKE ''0.1.%%''', live) INTO unaware;
  IF unaware IS NOT NULL THEN
    RAISE 'relay % is too old to wait for a cut-over; upgrade or stop it', unaware;
  END IF;

  EXECUTE format('SELECT array_agg(id ORDER BY id) %s AND id <> ALL ($1)', live) INTO joined USING held;
  IF joined IS NULL THEN
    RETURN held;
  END IF;
  PERFORM pg_advisory_xact_lock(1869968488, hashtext(id::text)) FROM unnest(joined) AS id;
  since := clock_timestamp();

  LOOP
    EXECUTE format('SELECT min(name) %s AND id = ANY ($1) AND (renewed_at > $2) IS NOT TRUE', live)
       INTO unaware USING joined, since;
    -- After the last renewal, this leaves time for the response to reach the relay.
    PERFORM pg_sleep(0.25);
    EXIT WHEN unaware IS NULL;
    IF clock_timestamp() > since + interval '1 minute' THEN
      RAISE 'relay % has not renewed its lease for a minute; stop it, and run this again', unaware;
    END IF;
  END LOOP;
  RETURN held || joined;
END $$;

DO $$
DECLARE
  held uuid[];
BEGIN
  -- A transaction that has locked the table and dropped its trigger replaces a cut-over, and adds nothing to drain.
  IF (SELECT bool_or(relation = old_table()) AND bool_or(classid = 'pg_trigger'::regclass)
        FROM pg_locks WHERE pid = pg_backend_pid() AND mode = 'AccessExclusiveLock') THEN
    RETURN;
  END IF;

  IF NOT has_column_privilege(outbox_schema() || '.config_in_force', 'paused_routes', 'UPDATE') THEN
    RAISE insufficient_privilege USING MESSAGE = format(
      'permission denied to pause the routes; grant %I the operator role of the outbox', current_user);
  END IF;

  held := hold_relays('{}');
  EXECUTE format('UPDATE %s.config_in_force SET paused_routes = paused_routes || $1', outbox_schema())
    USING jsonb_build_object(pause_name(), jsonb_build_object(
      'cutover', true, 'reason', format('waiting for the old relay of %s to drain', mapping() ->> 'name'),
      'actor', session_user, 'at', (extract(epoch FROM clock_timestamp()) * 1000000)::bigint));
  -- No relay can join while that row is locked, but one may have joined during the wait.
  PERFORM hold_relays(held);
END $$;

-- Ends the pause if `drained`, and returns that.
CREATE FUNCTION {cutover}.resume_if(drained boolean) RETURNS boolean LANGUAGE plpgsql
SET search_path = pg_catalog, {cutover}, pg_temp AS $$
BEGIN
  IF drained THEN
    EXECUTE format('UPDATE %s.config_in_force SET paused_routes = paused_routes - $1 WHERE paused_routes ? $1',
                   outbox_schema()) USING pause_name();
  END IF;
  RETURN drained;
END $$;
