-- Called by: Copier, before copy.sql, whose snapshot must be taken after this lock. The commit is durable whatever the
-- default, because the original is deleted afterwards. outbox.keep_row_ids exempts the copies from order at commit.
-- Index: none. Locks: a shared advisory lock until the end of the transaction.
SELECT pg_advisory_xact_lock_shared(1869968485, hashtext({queue_name})), set_config('outbox.keep_row_ids', 'on', true),
       CASE WHEN current_setting('synchronous_commit') = 'off' THEN set_config('synchronous_commit', 'local', true) END
