-- Called by: Store::settle and Store::write_back, after begin_write.sql. Who has locked the rows of one event must not hold up
-- others, nor who has locked the history more than copies. Longer than ordinary transactions keep a row, and short for who
-- waits behind it.
-- Index: none. Locks: none. Local to the transaction.
SET LOCAL lock_timeout = '250ms'
