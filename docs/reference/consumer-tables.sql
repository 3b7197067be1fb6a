-- The inbox and the other tables of the consumer `billing`; see consumer.md.
CREATE SCHEMA IF NOT EXISTS inbox;
DO $migration$
DECLARE
  usual_timeout constant text := pg_catalog.current_setting('lock_timeout');
BEGIN
  PERFORM pg_catalog.set_config('lock_timeout', '2000ms', true);
  IF NOT EXISTS (SELECT FROM pg_catalog.pg_attribute
                  WHERE attrelid = pg_catalog.to_regclass(E'inbox.processed_events') AND attname = E'event_id') THEN
    CREATE TABLE IF NOT EXISTS inbox.processed_events (
      consumer     text NOT NULL CHECK (octet_length(consumer) BETWEEN 1 AND 255),
      event_id     uuid NOT NULL,
      processed_at timestamptz NOT NULL DEFAULT now(),
      PRIMARY KEY (consumer, event_id)
    );
    CREATE INDEX IF NOT EXISTS processed_events_processed_at ON inbox.processed_events (processed_at);
  END IF;
  PERFORM pg_catalog.set_config('lock_timeout', usual_timeout, true);
END
$migration$;
DO $migration$
DECLARE
  usual_timeout constant text := pg_catalog.current_setting('lock_timeout');
BEGIN
  PERFORM pg_catalog.set_config('lock_timeout', '2000ms', true);
  IF NOT EXISTS (SELECT FROM pg_catalog.pg_attribute
                  WHERE attrelid = pg_catalog.to_regclass(E'inbox.replicas') AND attname = E'id')
  OR NOT EXISTS (SELECT FROM pg_catalog.pg_attribute
                  WHERE attrelid = pg_catalog.to_regclass(E'inbox.ordered_by_key') AND attname = E'consumer') THEN
    CREATE TABLE IF NOT EXISTS inbox.replicas (
      id           uuid PRIMARY KEY,
      consumer     text NOT NULL,
      subscription text NOT NULL,
      seen_at      timestamptz NOT NULL DEFAULT now()
    );
    CREATE TABLE IF NOT EXISTS inbox.ordered_by_key (
      consumer text PRIMARY KEY
    );
  END IF;
  PERFORM pg_catalog.set_config('lock_timeout', usual_timeout, true);
END
$migration$;
DO $migration$
DECLARE
  usual_timeout constant text := pg_catalog.current_setting('lock_timeout');
BEGIN
  PERFORM pg_catalog.set_config('lock_timeout', '2000ms', true);
  IF NOT EXISTS (SELECT FROM pg_catalog.pg_attribute
                  WHERE attrelid = pg_catalog.to_regclass(E'consumer_billing.handled_types') AND attname = E'event_type') THEN
    CREATE TABLE IF NOT EXISTS consumer_billing.handled_types (
      aggregate_type text,
      event_type     text,
      seen_at        timestamptz NOT NULL DEFAULT now(),
      PRIMARY KEY (aggregate_type, event_type)
    );
  END IF;
  PERFORM pg_catalog.set_config('lock_timeout', usual_timeout, true);
END
$migration$;
DO $migration$
DECLARE
  usual_timeout constant text := pg_catalog.current_setting('lock_timeout');
BEGIN
  PERFORM pg_catalog.set_config('lock_timeout', '2000ms', true);
  IF NOT EXISTS (SELECT FROM pg_catalog.pg_attribute
                  WHERE attrelid = pg_catalog.to_regclass(E'consumer_billing.positions') AND attname = E'stored_until') THEN
    CREATE TABLE IF NOT EXISTS consumer_billing.positions (
      subscription_id uuid,
      partition       text,
      subscription    text NOT NULL,
      stored_until    numeric[] NOT NULL,
      server          text NOT NULL,
      missing_until   numeric[],
      strict_until    timestamptz,
      seen_at         timestamptz NOT NULL DEFAULT now(),
      gap_from        numeric[],
      gap_until       numeric[],
      gap_is_certain  boolean,
      gap_found_at    timestamptz,
      PRIMARY KEY (subscription_id, partition)
    );
  END IF;
  PERFORM pg_catalog.set_config('lock_timeout', usual_timeout, true);
END
$migration$;
DO $migration$
DECLARE
  usual_timeout constant text := pg_catalog.current_setting('lock_timeout');
BEGIN
  PERFORM pg_catalog.set_config('lock_timeout', '2000ms', true);
  IF NOT EXISTS (SELECT FROM pg_catalog.pg_attribute
                  WHERE attrelid = pg_catalog.to_regclass(E'consumer_billing.positions') AND attname = E'log') THEN
    UPDATE consumer_billing.positions SET server = '' WHERE strict_until > now();
  END IF;
  PERFORM pg_catalog.set_config('lock_timeout', usual_timeout, true);
END
$migration$;
DO $migration$
DECLARE
  usual_timeout constant text := pg_catalog.current_setting('lock_timeout');
BEGIN
  PERFORM pg_catalog.set_config('lock_timeout', '2000ms', true);
  IF NOT EXISTS (SELECT FROM pg_catalog.pg_attribute
                  WHERE attrelid = pg_catalog.to_regclass(E'consumer_billing.positions') AND attname = E'log') THEN
    ALTER TABLE consumer_billing.positions ADD COLUMN IF NOT EXISTS log text;
  END IF;
  PERFORM pg_catalog.set_config('lock_timeout', usual_timeout, true);
END
$migration$;
DO $migration$
DECLARE
  usual_timeout constant text := pg_catalog.current_setting('lock_timeout');
BEGIN
  PERFORM pg_catalog.set_config('lock_timeout', '2000ms', true);
  IF NOT EXISTS (SELECT FROM pg_catalog.pg_attribute
                  WHERE attrelid = pg_catalog.to_regclass(E'inbox.processed_events') AND attname = E'fingerprint') THEN
    ALTER TABLE inbox.processed_events ADD COLUMN IF NOT EXISTS fingerprint bytea;
  END IF;
  PERFORM pg_catalog.set_config('lock_timeout', usual_timeout, true);
END
$migration$;
