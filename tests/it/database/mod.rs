//! PostgreSQL failover, locks, poolers, Citus, server settings and schema changes.

mod citus;
mod deadlocks;
mod failover;
mod locked_rows;
mod lost_access;
mod moves;
mod pooler;
mod schema_changes;
mod server_settings;
