-- Called by: dedicated::is_pooled. Index: none. Locks: none.
SELECT pg_backend_pid()
