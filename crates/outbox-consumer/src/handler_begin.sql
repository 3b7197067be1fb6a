-- Called by: Dispatcher::handle. {limit_ms} is twice the handler's timeout. The server then ends the statement of a
-- handler that has timed out, and the transaction of a frozen process, whose locks would block its successor.
-- Index: none. Locks: none.
BEGIN;
SET LOCAL statement_timeout = {limit_ms};
SET LOCAL idle_in_transaction_session_timeout = {limit_ms}
