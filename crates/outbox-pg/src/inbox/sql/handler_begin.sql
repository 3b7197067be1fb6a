-- Called by: HandlerPool::begin. The timeouts end the statement of a handler that has timed out, and the transaction of
-- a frozen process, whose locks would block its successor. The commit must be durable, because the relay forgets the
-- event afterwards. No query runs here, so that the handler can still set the isolation level.
-- Index: none. Locks: none.
BEGIN;
SET LOCAL statement_timeout = {statement_ms};
SET LOCAL idle_in_transaction_session_timeout = {idle_ms};
SET LOCAL synchronous_commit = {durability}
