-- Called by: Source::lock, on the replication connection, which is never pooled.
-- Index: none. Locks: an advisory key until the session ends.
BEGIN;
SET LOCAL lock_timeout = '20s';
SELECT pg_advisory_lock(hashtextextended('outbox capture ' || {name}, 0));
COMMIT
