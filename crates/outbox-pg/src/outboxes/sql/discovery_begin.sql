-- Called by: Row::query. Begins the transaction of a discovery query, which must not change anything.
-- Index: none. Locks: none.
BEGIN ISOLATION LEVEL READ COMMITTED READ ONLY;
SET LOCAL statement_timeout = '10s';
SET LOCAL idle_in_transaction_session_timeout = '15s'
