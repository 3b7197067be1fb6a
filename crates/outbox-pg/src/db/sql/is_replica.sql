-- Called by: Server::connect, on each new connection of the store. Returns whether the server is a replica, and
-- when it started.
-- Index: none. Locks: none.
SELECT pg_is_in_recovery(), (extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint
