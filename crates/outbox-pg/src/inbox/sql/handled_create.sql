-- Called by: ConsumerMigrations.
-- Index: none. Locks: none on existing tables.
CREATE TABLE IF NOT EXISTS {schema}.handled_types (
  aggregate_type text,
  event_type     text,
  seen_at        timestamptz NOT NULL DEFAULT now(),
  PRIMARY KEY (aggregate_type, event_type)
);
