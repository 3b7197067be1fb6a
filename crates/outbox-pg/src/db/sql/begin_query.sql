-- Called by: session::begin_query. Begins a short transaction for queries that would otherwise run outside one.
-- READ COMMITTED overrides the role's default, so that the queries cannot cause or suffer serialization failures. READ
-- ONLY is omitted because `check` reports whether the role's transactions are read-only. The role's own
-- idle_in_transaction_session_timeout may be too short for a busy client; 15 s still ends an abandoned transaction.
-- JIT is off because compiling a query with an overestimated cost takes ten times as long as running it.
-- Index: none. Locks: none.
BEGIN ISOLATION LEVEL READ COMMITTED;
SET LOCAL jit = off;
SET LOCAL idle_in_transaction_session_timeout = '15s'
