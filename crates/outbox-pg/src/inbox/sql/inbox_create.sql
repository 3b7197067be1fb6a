-- Caller: Inbox::create, when the table is not there; and people, by way of Inbox::sql. Locks: none on other tables.
-- The primary key is what makes an effect happen once. The index is for clean-up; it grows at its end only.
CREATE TABLE {schema}.processed_events (
  consumer     text NOT NULL CHECK (octet_length(consumer) BETWEEN 1 AND 255),
  event_id     uuid NOT NULL,
  processed_at timestamptz NOT NULL DEFAULT now(),
  PRIMARY KEY (consumer, event_id)
);
CREATE INDEX processed_events_processed_at ON {schema}.processed_events (processed_at);
