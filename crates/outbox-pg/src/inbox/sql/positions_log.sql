-- Called by: ConsumerMigrations. The broker's identity of the stream or topic to which a position belongs.
-- Index: none. Locks: AccessExclusiveLock on positions, briefly.
ALTER TABLE {schema}.positions ADD COLUMN IF NOT EXISTS log text;
