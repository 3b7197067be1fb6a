-- Called by: ConsumerMigrations. The tables through which consumers in one database know of each other.
-- Index: none. Locks: none on existing tables.
CREATE TABLE IF NOT EXISTS {schema}.replicas (
  id           uuid PRIMARY KEY,
  consumer     text NOT NULL,
  subscription text NOT NULL,
  seen_at      timestamptz NOT NULL DEFAULT now()
);
CREATE TABLE IF NOT EXISTS {schema}.ordered_by_key (
  consumer text PRIMARY KEY
);
