-- Called by: check::is_same_database. Takes an advisory lock that check_marked.sql then looks for. $1 a random key.
-- Index: none. Locks: a transaction-level advisory lock.
SELECT pg_advisory_xact_lock($1)
