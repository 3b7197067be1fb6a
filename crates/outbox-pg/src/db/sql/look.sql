-- Called by: session::looking, before each question that is asked outside a transaction. READ COMMITTED whatever the role's
-- default is: a question takes no part in a conflict. Not READ ONLY: `check` asks whether the role's transactions are.
-- The role's patience with idle transactions is meant for programs that forget theirs: a busy machine may come back to this
-- one later, and should it vanish, the server still ends it.
-- Index: none. Locks: none.
BEGIN ISOLATION LEVEL READ COMMITTED;
SET LOCAL idle_in_transaction_session_timeout = '15s'
