-- Called by: dedicated::connect_lasting. Returns whether the server ends this session when it is idle.
-- Index: none. Locks: none.
SELECT current_setting('idle_session_timeout') <> '0'
