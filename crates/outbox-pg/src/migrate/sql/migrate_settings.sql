-- Caller: migrate, before the lock and before each step. $1 = search_path: the quoted schema, then pg_temp, which would
-- otherwise come first and let a temporary table take the place of ours. $2 = how long one statement may wait for a lock.
-- The role's own limits are meant for its queries: a migration waits for other runners, and rewrites what it must. But a
-- runner that stands still or has vanished with its machine must not keep a lock on events: the server ends its session.
SELECT set_config('search_path', $1, true), set_config('lock_timeout', $2, true), set_config('statement_timeout', '0', true),
       set_config('idle_in_transaction_session_timeout', '5s', true)
