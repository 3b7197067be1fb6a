-- Called by: Doorbell, before it listens. Which session of the server this is. Index: none. Locks: none.
SELECT pg_backend_pid()
