-- Called by: operator::begin_looking, for who asks on behalf of others. A transaction that changes nothing, and in which the
-- server itself ends what takes too long: who gives a question up leaves it running otherwise. {limit_ms}: how long that is.
-- Index: none. Locks: none.
BEGIN ISOLATION LEVEL READ COMMITTED READ ONLY;
SET LOCAL statement_timeout = '{limit_ms}ms';
SET LOCAL idle_in_transaction_session_timeout = '15s'
