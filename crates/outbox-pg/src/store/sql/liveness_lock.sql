-- Called by: LivenessLock, on its own session. $1 the relay's key.
-- Shared mode lets a relay reconnect while the server still keeps its previous session.
-- Index: none. Locks: an advisory lock, until the session ends.
SELECT pg_try_advisory_lock_shared(1869968483, $1)
