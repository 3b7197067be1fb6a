-- Called by: migrate and Inbox::create. Begins a migration transaction, overriding the database's defaults. READ
-- COMMITTED is needed because the migration records must be read in a snapshot taken after the advisory lock is
-- granted. READ WRITE overrides default_transaction_read_only.
-- Index: none. Locks: none.
BEGIN ISOLATION LEVEL READ COMMITTED READ WRITE;
SET LOCAL idle_in_transaction_session_timeout = '5s'
