//! Integration tests of `outbox-pg` against a real server. Each test has its own database.
#![allow(clippy::unwrap_used, reason = "shared test code may panic, as tests do")]

mod atomicity;
mod blocked;
mod bulk;
mod cached_plans;
mod check;
mod connecting;
mod database;
mod dead_letters;
mod discard;
mod drivers;
mod encodings;
mod enqueued;
mod history;
mod ids;
mod inbox;
mod lane;
mod late_commits;
mod migration_scripts;
mod migrations;
mod migrations_live;
mod migrations_rows;
mod old_snapshot;
mod oversized;
mod payloads;
mod plans;
mod plans_matching;
mod positions;
mod races;
mod replication;
mod resets;
mod retention;
mod roles;
mod routes;
mod safety_checks;
mod scheduled;
mod schema_names;
mod search;
mod setters;
mod skipping;
mod status;
mod store_contract;
mod unusual_rows;
#[cfg(feature = "wal")]
mod wal;
