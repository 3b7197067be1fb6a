-- Caller: Inbox::accept, in the consumer's transaction. $1 consumer, $2 event id. One row: the first; none: a copy.
-- Index: the primary key. Waits for a transaction that has just accepted the same event. Without a conflict target, which
-- would need SELECT: INSERT is the only right.
INSERT INTO {schema}.processed_events (consumer, event_id) VALUES ($1, $2) ON CONFLICT DO NOTHING
