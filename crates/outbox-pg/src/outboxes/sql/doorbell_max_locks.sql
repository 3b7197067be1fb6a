-- Called by: Listener::open. Returns a quarter of the server's lock table. Advisory locks take entries in it, and
-- transactions fail with "out of shared memory" when it is full.
-- Index: none. Locks: none.
SELECT current_setting('max_locks_per_transaction')::bigint * current_setting('max_connections')::bigint / 4
