-- Called by: operator::signal_relays. Writes a new version of the row, whose transaction ID relays read as the
-- operator mark. Operators can already update this column, and relays can read the row but not the audit log.
-- Index: none (one row). Locks: the row, which relays also lock while they acquire buckets.
UPDATE {schema}.config_in_force SET paused_routes = paused_routes
