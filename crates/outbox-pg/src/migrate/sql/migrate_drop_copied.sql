-- Called by: migrate::down, when it reverts the capture migration. Drops the records of source clean-up, which `wal sql`
-- creates. If they outlived the outbox, a later capture would delete source rows whose events were dropped with it.
-- Index: none. Locks: AccessExclusiveLock on capture_copied.
DROP TABLE IF EXISTS {schema}.capture_copied
