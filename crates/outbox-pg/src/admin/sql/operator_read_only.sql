-- Called by: operator::begin_read_only. Begins a read-only transaction with a statement timeout of {limit_ms}
-- milliseconds. Without it, a query would keep running on the server after the client has timed out.
-- JIT is off for the reason given in begin_query.sql. If the statistics say that a table is empty, a bitmap scan seems
-- as cheap as an index scan, but it reads and sorts the whole backlog to return one page.
-- Index: none. Locks: none.
BEGIN ISOLATION LEVEL READ COMMITTED READ ONLY;
SET LOCAL jit = off;
SET LOCAL enable_bitmapscan = off;
SET LOCAL statement_timeout = '{limit_ms}ms';
SET LOCAL idle_in_transaction_session_timeout = '15s'
