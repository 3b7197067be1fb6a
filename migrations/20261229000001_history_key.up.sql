-- A logical subscriber finds a deleted row by its key. Without one it compares every column, fails on json, and stops
-- replicating the whole database. The replica identity stays FULL, so a subscriber may get the key first or last.
--
-- Producers are not blocked: only the history is locked. That lock must be short too, because after 15 s relays deliver
-- events without recording them. `migrate up` therefore indexes large partitions concurrently beforehand, under the name
-- PARTITION_pkey. If this file runs alone, it indexes the past partitions before it takes the lock.
DO $$
DECLARE
  part record;
  statements text;
BEGIN
  IF EXISTS (SELECT FROM pg_catalog.pg_index WHERE indrelid = 'history'::regclass AND indisprimary) THEN
    RETURN;
  END IF;
  SELECT pg_catalog.string_agg(pg_catalog.format('CREATE UNIQUE INDEX CONCURRENTLY %I ON %s.%I (id, event_id, published_at);',
                                                 c.relname || '_pkey', c.relnamespace::regnamespace, c.relname), ' ')
    INTO statements
    FROM pg_catalog.pg_partition_tree('history') AS t JOIN pg_catalog.pg_class AS c ON c.oid = t.relid
   WHERE pg_catalog.pg_relation_size(c.oid) > 256 * 1024 * 1024
     AND c.oid NOT IN (SELECT p.partition FROM history_partitions() AS p WHERE p.ends_at < now() - interval '1 minute')
     AND pg_catalog.to_regclass(pg_catalog.quote_ident(c.relname || '_pkey')) IS NULL;
  IF statements IS NOT NULL AND EXISTS (SELECT FROM relays WHERE lease_end > now()) THEN
    RAISE 'the history is too large to lock while relays run; stop them, or first run: %', statements;
  END IF;

  FOR part IN SELECT c.oid::regclass AS name, c.relname || '_pkey' AS key
                FROM history_partitions() AS p JOIN pg_catalog.pg_class AS c ON c.oid = p.partition
               WHERE p.ends_at < now() - interval '1 minute'
  LOOP
    EXECUTE pg_catalog.format('CREATE UNIQUE INDEX IF NOT EXISTS %I ON %s (id, event_id, published_at)', part.key, part.name);
  END LOOP;

  LOCK TABLE history IN ACCESS EXCLUSIVE MODE;
  FOR part IN SELECT c.oid::regclass AS name, c.relname || '_pkey' AS key
                FROM pg_catalog.pg_partition_tree('history') AS t JOIN pg_catalog.pg_class AS c ON c.oid = t.relid
               WHERE t.isleaf AND NOT EXISTS (SELECT FROM pg_catalog.pg_index WHERE indrelid = c.oid AND indisprimary)
  LOOP
    EXECUTE pg_catalog.format('CREATE UNIQUE INDEX IF NOT EXISTS %I ON %s (id, event_id, published_at)', part.key, part.name);
    EXECUTE pg_catalog.format('ALTER TABLE %s ADD PRIMARY KEY USING INDEX %I', part.name, part.key);
  END LOOP;
  ALTER TABLE history ADD CONSTRAINT history_pkey PRIMARY KEY (id, event_id, published_at);
END
$$;

-- Rows that move from the default partition are written to the new one only after it is attached. Before that, it would
-- be published under its own name, which a subscriber does not know. Meanwhile they wait in an unlogged table, which is
-- never published. The rest of this function is explained in the history migration.
CREATE OR REPLACE FUNCTION extend_history(by_month boolean) RETURNS boolean
LANGUAGE plpgsql SECURITY DEFINER
SET search_path FROM CURRENT SET timezone = 'UTC' SET datestyle = 'ISO' SET lock_timeout = '100ms'
AS $$
DECLARE
  little constant boolean := pg_table_size('history_default') < 8 * 1024 * 1024;
  unit constant text := CASE WHEN by_month THEN 'month' ELSE 'day' END;
  begins timestamptz := CASE WHEN little THEN date_trunc('day', now())
                             ELSE date_trunc('day', now() + interval '1 hour') + interval '1 day' END;
  ends timestamptz;
  child text;
  proof text;
  proved boolean;
  has_rows boolean := false;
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
    has_rows := EXISTS (SELECT FROM history_default WHERE published_at >= begins AND published_at < ends);
  END IF;
  IF has_rows THEN
    CREATE UNLOGGED TABLE history_moving (LIKE history);
    WITH moved AS (DELETE FROM history_default WHERE published_at >= begins AND published_at < ends RETURNING *)
    INSERT INTO history_moving SELECT * FROM moved;
  END IF;
  EXECUTE format('ALTER TABLE history ATTACH PARTITION %I FOR VALUES FROM (%L) TO (%L)', child, begins, ends);
  IF has_rows THEN
    EXECUTE format('INSERT INTO %I SELECT * FROM history_moving', child);
    DROP TABLE history_moving;
  END IF;
  IF proved IS NOT NULL THEN
    EXECUTE format('ALTER TABLE history_default DROP CONSTRAINT %I', child);
  END IF;
  RETURN true;
END
$$;
