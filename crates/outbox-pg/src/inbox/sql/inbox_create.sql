-- Called by: Inbox::create, if the table is missing, and Inbox::sql. Creates the inbox table. The primary key detects
-- duplicates. The index on processed_at serves purging, and inserts only append to it.
-- Locks: none on existing tables.
CREATE TABLE IF NOT EXISTS {schema}.processed_events (
  consumer     text NOT NULL CHECK (octet_length(consumer) BETWEEN 1 AND 255),
  event_id     uuid NOT NULL,
  processed_at timestamptz NOT NULL DEFAULT now(),
  PRIMARY KEY (consumer, event_id)
);
CREATE INDEX IF NOT EXISTS processed_events_processed_at ON {schema}.processed_events (processed_at);
