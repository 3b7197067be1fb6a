-- Called by: every capture write. Begins a transaction and returns the current snapshot. Synchronous commit is forced,
-- because the slot advances after the commit. Sequential scans are disabled, because they would read every dead version
-- of the capture_position row. outbox.keep_row_ids exempts the events from order at commit.
-- Index: none. Locks: none.
BEGIN ISOLATION LEVEL READ COMMITTED;
SELECT pg_current_snapshot()::text,
       set_config('enable_seqscan', 'off', true),
       set_config('jit', 'off', true),
       set_config('outbox.keep_row_ids', 'on', true),
       set_config('TimeZone', 'UTC', true),
       set_config('lock_timeout', '0', true),
       set_config('statement_timeout', '{statement_ms}', true),
       set_config('idle_in_transaction_session_timeout', '{idle_ms}', true),
       CASE WHEN current_setting('transaction_timeout', true) <> '0' THEN set_config('transaction_timeout', '0', true) END,
       CASE WHEN current_setting('synchronous_commit') <> 'remote_apply' THEN set_config('synchronous_commit', 'on', true) END
