-- Called by: check::is_same_database. $1 a random number. Locks: an advisory key until the end of the transaction.
SELECT pg_advisory_xact_lock($1)
