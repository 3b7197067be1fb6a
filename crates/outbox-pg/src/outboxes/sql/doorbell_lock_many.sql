-- Called by: Listener::lock. $1 the OIDs of `events` tables. Never waits. Returns each OID, whether its doorbell lock
-- was acquired and, if not, whether another relay holds it. The lock table is read once, after all attempts: the
-- subquery depends on the aggregate.
-- Index: none; reads the lock table. Locks: the doorbell locks that are free, exclusive and session-level.
WITH tried AS MATERIALIZED (
  SELECT events, pg_try_advisory_lock(1869968482, events::oid::integer) AS got FROM unnest($1::bigint[]) AS events
), held AS MATERIALIZED (
  SELECT objid::bigint AS events FROM pg_locks
   WHERE (SELECT NOT bool_and(got) FROM tried)
     AND locktype = 'advisory' AND objsubid = 2 AND granted AND mode = 'ExclusiveLock' AND classid = 1869968482
     AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
)
SELECT events AS table_oid, got AS is_acquired, events IN (SELECT events FROM held) AS is_held_by_relay FROM tried
