-- Called by: primary::identify. Returns whether the server is a replica, whether this session is read-only, when the
-- server started, and the database's OID.
-- Index: pg_database_datname_index. Locks: none.
SELECT pg_is_in_recovery() AS is_replica, current_setting('transaction_read_only')::boolean AS is_read_only,
       (extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint AS started,
       (SELECT oid::bigint FROM pg_database WHERE datname = current_database()) AS database
