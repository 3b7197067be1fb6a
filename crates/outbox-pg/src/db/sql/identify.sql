-- Called by: primary::identify. Returns whether the server is a replica, whether this session is read-only, when the
-- server started, and the database's OID.
-- Index: pg_database_datname_index. Locks: none.
SELECT pg_is_in_recovery(), current_setting('transaction_read_only')::boolean,
       (extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint,
       (SELECT oid::bigint FROM pg_database WHERE datname = current_database())
