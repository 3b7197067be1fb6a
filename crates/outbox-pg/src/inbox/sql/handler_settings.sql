-- Called by: HandlerHost::open. Returns the session's settings that handler_begin.sql must not weaken.
-- Index: none. Locks: none.
SELECT nullif(setting::bigint, 0) AS statement_timeout_ms,
       current_setting('synchronous_commit') = 'remote_apply' AS applies_remotely
  FROM pg_settings WHERE name = 'statement_timeout'
