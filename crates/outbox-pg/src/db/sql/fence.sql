-- Called by: ServerFence::begin. Returns the server's start time, encoded as in identity.sql.
-- Index: none. Locks: none.
SELECT timestamptz_send(pg_postmaster_start_time())
