-- Called by: Lane::read, after read_begin.sql, to extend the transaction's timeouts when earlier reads timed out.
-- $1 milliseconds. Index: none. Locks: none.
SELECT set_config('statement_timeout', $1, true), set_config('idle_in_transaction_session_timeout', $1, true)
