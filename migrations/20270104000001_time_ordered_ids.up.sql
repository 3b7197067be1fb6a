-- Generated event IDs are version 7 UUIDs, which start with the time in milliseconds. A consumer's inbox then adds each
-- ID at the end of its index, whereas a random one dirties another page. The expression puts the time and the version
-- into the first 13 digits of a random UUID. As a function, it would need a privilege of its own.
CREATE OR REPLACE FUNCTION enqueue(
  aggregate_type text,
  aggregate_id   text,
  event_type     text,
  payload        json DEFAULT NULL,
  headers        json DEFAULT NULL,
  event_id       uuid DEFAULT NULL,
  payload_bytes  bytea DEFAULT NULL,
  content_type   text DEFAULT NULL
) RETURNS uuid
LANGUAGE sql VOLATILE
BEGIN ATOMIC
  WITH chosen AS MATERIALIZED (
    SELECT coalesce(enqueue.event_id,
                    overlay(gen_random_uuid()::text
                            PLACING lpad(to_hex((date_part('epoch', clock_timestamp()) * 1000)::bigint), 12, '0') || '7'
                            FROM 1 FOR 15)::uuid) AS event_id
  ), written AS (
    INSERT INTO events
           (event_id, aggregate_type, aggregate_id, event_type, payload, payload_bytes, content_type, headers)
    SELECT chosen.event_id, enqueue.aggregate_type, enqueue.aggregate_id, enqueue.event_type,
           enqueue.payload, enqueue.payload_bytes, enqueue.content_type, enqueue.headers
      FROM chosen
  )
  SELECT chosen.event_id FROM chosen;
END;

DO $$
DECLARE
  tables text[] := ARRAY['events', 'scheduled'];
  give_up_at constant timestamptz := pg_catalog.clock_timestamp() + interval '500 milliseconds';
  relation regclass;
BEGIN
  -- Transactions write the two tables in either order. Waiting for the second lock could deadlock with one of them, so
  -- this starts over with that table instead.
  LOOP
    BEGIN
      EXECUTE pg_catalog.format('LOCK TABLE %I', tables[1]);
      EXECUTE pg_catalog.format('LOCK TABLE %I NOWAIT', tables[2]);
      EXIT;
    EXCEPTION WHEN lock_not_available THEN
      IF pg_catalog.clock_timestamp() > give_up_at THEN
        RAISE;
      END IF;
      tables := ARRAY[tables[2], tables[1]];
    END;
  END LOOP;

  -- A default that the user has changed or dropped stays so.
  FOR relation IN
    SELECT d.adrelid
      FROM pg_catalog.pg_attrdef AS d
      JOIN pg_catalog.pg_attribute AS a ON a.attrelid = d.adrelid AND a.attnum = d.adnum
     WHERE d.adrelid IN ('events'::regclass, 'scheduled'::regclass) AND a.attname = 'event_id'
       AND pg_catalog.pg_get_expr(d.adbin, d.adrelid) = 'gen_random_uuid()'
  LOOP
    EXECUTE pg_catalog.format('ALTER TABLE %s ALTER event_id SET DEFAULT %s', relation,
      $id$overlay(gen_random_uuid()::text
                  PLACING lpad(to_hex((date_part('epoch', clock_timestamp()) * 1000)::bigint), 12, '0') || '7'
                  FROM 1 FOR 15)::uuid$id$);
  END LOOP;
END
$$;
