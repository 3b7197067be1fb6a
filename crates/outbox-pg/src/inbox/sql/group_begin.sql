-- Called by: LocalQueue::begin_group. A group holds many locks, so it gives up early instead of waiting for
-- deadlock_timeout with other groups queued behind it.
-- Index: none. Locks: none.
SET LOCAL lock_timeout = '200ms'
