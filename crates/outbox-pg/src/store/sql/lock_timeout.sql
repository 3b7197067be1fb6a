-- Called by: Store::write_back, after begin_write.sql. Limits lock waits until the transaction ends,
-- so that one locked event does not block the rest of its batch.
-- 250 ms outlasts ordinary row locks and delays the other events only briefly.
-- Index: none. Locks: none.
SET LOCAL lock_timeout = '250ms'
