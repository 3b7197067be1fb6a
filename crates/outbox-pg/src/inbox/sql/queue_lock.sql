-- Called by: LocalQueue, before it changes the queue. $1 the queue's schema. Lets one transaction at a time store
-- events, so that row IDs are in commit order even if two replicas hold overlapping batches. The commit is durable
-- whatever the default, because the broker deletes the messages afterwards. outbox.keep_row_ids exempts the events from
-- order at commit.
-- Index: none. Locks: an advisory lock until the end of the transaction, awaited for at most 20 s.
SELECT pg_advisory_xact_lock(1869968484, hashtext($1))
  FROM (SELECT set_config('lock_timeout', '20s', true), set_config('outbox.keep_row_ids', 'on', true),
               CASE WHEN current_setting('synchronous_commit') <> 'remote_apply'
                    THEN set_config('synchronous_commit', 'on', true) END
        OFFSET 0) AS settings
