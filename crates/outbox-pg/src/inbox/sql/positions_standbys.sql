-- Called by: has_asynchronous_standby. Returns whether a standby exists that commits do not wait for. Any role sees the
-- process IDs of WAL senders, but not their state.
-- Index: none. Locks: none.
SELECT current_setting('synchronous_standby_names') = '' AND (
         EXISTS (SELECT FROM pg_replication_slots WHERE slot_type = 'physical')
         OR EXISTS (SELECT FROM pg_stat_replication AS r
                     WHERE NOT EXISTS (SELECT FROM pg_replication_slots WHERE active_pid = r.pid)))
