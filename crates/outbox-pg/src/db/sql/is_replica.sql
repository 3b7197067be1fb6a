-- Called by: Sessions::connect, on each new connection of the store. Returns whether the server is a replica.
-- Index: none. Locks: none.
SELECT pg_is_in_recovery()
