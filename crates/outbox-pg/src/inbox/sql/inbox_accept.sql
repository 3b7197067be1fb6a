-- Called by: Inbox::accept, in the consumer's transaction. Inserts one row for a first delivery and none for a
-- duplicate. ON CONFLICT has no target, because a target would require the SELECT privilege in addition to INSERT.
-- $1 consumer, $2 event ID.
-- Index: the primary key. Locks: the new row; waits for any open transaction that has inserted the same key.
INSERT INTO {schema}.processed_events (consumer, event_id) VALUES ($1, $2) ON CONFLICT DO NOTHING
