-- A replayed event gets a new row ID, and returns to the history under it. This table keeps the row ID of its first
-- delivery, by which later replays sort it. A column would instead lock events, and would stop a logical subscriber that
-- lacks it at the next insert. Event IDs need not be unique, so the creation time is part of the key.
--
-- A former subscriber can have these objects without the record of this migration.
CREATE TABLE IF NOT EXISTS replay_order (
  event_id   uuid NOT NULL,
  created_at timestamptz NOT NULL,
  first_id   bigint NOT NULL,
  -- The highest row ID that the event's latest replay allocated.
  last_id    bigint NOT NULL,
  CONSTRAINT replay_order_pkey PRIMARY KEY (event_id, created_at)
);
CREATE INDEX IF NOT EXISTS replay_order_last_id ON replay_order (last_id);

-- Roles that could search or replay the history still can. Relays may compare its row IDs with the sequence.
DO $$
DECLARE
  statement text;
BEGIN
  FOR statement IN
    SELECT pg_catalog.format('GRANT %s TO %s', needed.privileges,
                             CASE held.grantee WHEN 0 THEN 'PUBLIC' ELSE held.grantee::regrole::text END)
      FROM pg_catalog.pg_class AS c
     CROSS JOIN pg_catalog.aclexplode(coalesce(c.relacl, pg_catalog.acldefault('r', c.relowner))) AS held
      JOIN (VALUES ('SELECT', 'SELECT ON replay_order'),
                   ('DELETE', 'INSERT, UPDATE, DELETE ON replay_order'),
                   ('INSERT', 'SELECT (id) ON history')) AS needed (privilege_type, privileges) USING (privilege_type)
     WHERE c.oid = 'history'::regclass AND held.grantee::regrole <> pg_catalog.quote_ident(current_user)::regrole
  LOOP
    EXECUTE statement;
  END LOOP;
END
$$;

-- Also removes the rows of replay_order whose events have expired. The rest is explained in the history migration.
CREATE OR REPLACE FUNCTION purge_history(before timestamptz, page bigint, OUT partition text, OUT events bigint, OUT next bigint)
LANGUAGE plpgsql SECURITY DEFINER
SET search_path FROM CURRENT SET lock_timeout = '100ms'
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
    -- An event whose row ID is below every remaining one has left the history.
    DELETE FROM replay_order
     WHERE ctid = ANY (ARRAY(SELECT r.ctid FROM replay_order AS r
                              WHERE r.last_id < least((SELECT min(e.id) FROM events AS e),
                                                      (SELECT min(h.id) FROM history AS h), 9223372036854775807)
                              LIMIT 10000));
    next := CASE WHEN FOUND THEN page END;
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
