-- Called by: LockMonitor::cancel. Cancels the statement of server process $1, which has the same role.
-- Index: none. Locks: none.
SELECT pg_cancel_backend($1)
