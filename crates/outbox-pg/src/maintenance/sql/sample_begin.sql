-- Called by: Sampler, before its questions. In a transaction, so that a pooler hands on a clean session.
-- Index: none. Locks: none.
BEGIN ISOLATION LEVEL READ COMMITTED READ ONLY;
SET LOCAL statement_timeout = '2s';
SET LOCAL idle_in_transaction_session_timeout = '15s'
