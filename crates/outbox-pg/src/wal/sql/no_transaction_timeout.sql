-- Called by: Source::open, on the replication connection. Before version 17 the setting does not exist, so it cannot be a
-- startup parameter. Index: none. Locks: none.
SELECT set_config(name, '0', false) FROM pg_settings WHERE name = 'transaction_timeout'
