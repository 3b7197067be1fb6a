-- Called by: Inbox::create and Inbox::sql. Adds the hash of each event's aggregate and type. No row is rewritten.
-- Index: none. Locks: AccessExclusiveLock on processed_events, briefly.
ALTER TABLE {schema}.processed_events ADD COLUMN IF NOT EXISTS fingerprint bytea;
