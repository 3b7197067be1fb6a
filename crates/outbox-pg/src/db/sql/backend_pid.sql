-- Called by: dedicated::is_pooled. Returns the process ID of the backend.
-- Index: none. Locks: none.
SELECT pg_backend_pid()
