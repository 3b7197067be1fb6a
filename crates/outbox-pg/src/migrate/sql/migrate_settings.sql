-- Called by: migrate and Inbox::create, before the advisory lock and before each migration. Applies transaction-local
-- settings.
-- $1 search_path: the quoted schema, then pg_temp, which is otherwise searched first and could shadow an outbox table.
-- $2 lock_timeout.
-- statement_timeout is disabled, because a migration may wait for another run or rewrite a table. The idle timeout
-- makes the server end the session of a frozen or unreachable client, which could otherwise keep events locked.
-- The Citus settings keep the new objects on the coordinator. Citus would also connect to its workers as the migrator
-- role, which cannot log in.
-- Index: none. Locks: none.
SELECT set_config('search_path', $1, true), set_config('lock_timeout', $2, true), set_config('statement_timeout', '0', true),
       set_config('idle_in_transaction_session_timeout', '5s', true),
       ARRAY(SELECT set_config(name, 'off', true)
               FROM unnest(ARRAY['citus.enable_ddl_propagation', 'citus.enable_schema_based_sharding',
                                 'citus.use_citus_managed_tables']) AS name
              WHERE current_setting(name, true) IS NOT NULL)
