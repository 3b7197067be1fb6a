-- Called by: dedicated::configure. Sets TCP timeouts, so that the server ends the session and releases its locks within
-- 25 s after the relay becomes unreachable. Disables the timeout for idle sessions.
-- Index: none. Locks: none.
SET tcp_keepalives_idle = 10;
SET tcp_keepalives_interval = 5;
SET tcp_keepalives_count = 3;
SET tcp_user_timeout = '25s';
SET idle_session_timeout = 0;
SET lock_timeout = 0
