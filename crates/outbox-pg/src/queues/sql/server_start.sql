-- Called by: Copier. Returns the server's start time in microseconds, as copy.sql does.
-- Index: none. Locks: none.
SELECT (extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint
