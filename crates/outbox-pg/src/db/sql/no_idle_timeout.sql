-- Called by: dedicated::connect_lasting, on a connection that is not pooled. Disables the timeout for idle sessions.
-- Index: none. Locks: none.
SET idle_session_timeout = 0
