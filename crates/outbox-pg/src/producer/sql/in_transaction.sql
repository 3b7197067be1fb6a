-- Called by: Outbox, as a simple query. Returns whether a transaction block is open. The two times are equal only in the
-- first statement of a transaction, which in a block is BEGIN. That does not hold for the extended protocol.
-- Index: none. Locks: none.
SELECT statement_timestamp() <> transaction_timestamp()
