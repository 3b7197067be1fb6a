-- Called by: Recorder::record, in the transaction that copies a batch. Keeps a missing, forbidden or locked
-- capture_copied table from failing or blocking that transaction.
-- Index: none. Locks: none.
SAVEPOINT record;
SET LOCAL lock_timeout = '100ms'
