-- Called by: target::begin. Begins a clean-up transaction. The timeouts are short because the next batch waits for it.
-- The planner settings leave index lookups by key as the only plan. With row_security off, a policy causes an error
-- instead of hiding rows. The commit need not wait for a standby, which receives it after the copy that it depends on.
-- Index: none. Locks: none.
BEGIN ISOLATION LEVEL READ COMMITTED;
SELECT set_config('lock_timeout', '100ms', true),
       set_config('statement_timeout', '2s', true),
       set_config('idle_in_transaction_session_timeout', '{idle_ms}', true),
       set_config('enable_seqscan', 'off', true),
       set_config('enable_hashjoin', 'off', true),
       set_config('enable_mergejoin', 'off', true),
       set_config('jit', 'off', true),
       set_config('row_security', 'off', true),
       set_config('synchronous_commit', 'local', true)
