-- The inbox and the other tables of the consumer `billing`; see consumer.md.
CREATE SCHEMA IF NOT EXISTS inbox;
CREATE TABLE IF NOT EXISTS inbox.processed_events (
  consumer     text NOT NULL CHECK (octet_length(consumer) BETWEEN 1 AND 255),
  event_id     uuid NOT NULL,
  processed_at timestamptz NOT NULL DEFAULT now(),
  PRIMARY KEY (consumer, event_id)
);
CREATE INDEX IF NOT EXISTS processed_events_processed_at ON inbox.processed_events (processed_at);
ALTER TABLE inbox.processed_events ADD COLUMN IF NOT EXISTS fingerprint bytea;

CREATE TABLE IF NOT EXISTS consumer_billing.handled_types (
  aggregate_type text,
  event_type     text,
  seen_at        timestamptz NOT NULL DEFAULT now(),
  PRIMARY KEY (aggregate_type, event_type)
);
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
UPDATE consumer_billing.positions SET server = '' WHERE strict_until > now();
ALTER TABLE consumer_billing.positions ADD COLUMN IF NOT EXISTS log text;
CREATE TABLE IF NOT EXISTS inbox.replicas (
  id           uuid PRIMARY KEY,
  consumer     text NOT NULL,
  subscription text NOT NULL,
  seen_at      timestamptz NOT NULL DEFAULT now()
);
CREATE TABLE IF NOT EXISTS inbox.ordered_by_key (
  consumer text PRIMARY KEY
);
