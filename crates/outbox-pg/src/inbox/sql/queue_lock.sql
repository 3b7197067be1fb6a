-- Called by: LocalQueue::store, before queue_store.sql. $1 the queue's schema. Lets one transaction at a time store
-- events, so that row IDs are in commit order even if two replicas hold overlapping batches.
-- Index: none. Locks: an advisory lock until the end of the transaction, awaited for at most 20 s.
SELECT pg_advisory_xact_lock(1869968484, hashtext($1))
  FROM (SELECT set_config('lock_timeout', '20s', true) OFFSET 0) AS settings
