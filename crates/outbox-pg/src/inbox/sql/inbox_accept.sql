-- Called by: Inbox::accept, in the consumer's transaction. Inserts a row unless the ID is taken. The target of ON
-- CONFLICT requires the SELECT privilege, so a role that lacks it fails at once, and not at its first duplicate.
-- $1 consumer, $2 event ID, $3 fingerprint.
-- Index: the primary key. Locks: the new row; waits for any open transaction that has inserted the same key.
INSERT INTO {schema}.processed_events (consumer, event_id, fingerprint) VALUES ($1, $2, $3)
    ON CONFLICT (consumer, event_id) DO NOTHING
