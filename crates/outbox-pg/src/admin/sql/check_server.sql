-- Called by: check::facts. Returns the server's version and settings, the quoted role name and the database name.
-- Index: none. Locks: none.
SELECT current_setting('server_version_num')::int / 10000 AS major_version, pg_is_in_recovery() AS in_recovery,
       current_setting('transaction_read_only')::boolean AS read_only,
       current_setting('synchronous_commit') AS synchronous_commit, current_setting('fsync')::boolean AS fsync,
       current_setting('max_prepared_transactions')::int AS max_prepared_transactions,
       quote_ident(current_user) AS role, current_database()::text AS database,
       current_setting('server_encoding') AS encoding
