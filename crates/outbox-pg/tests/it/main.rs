//! Integration tests of `outbox-pg` against a real server. Each test has its own database.
#![allow(clippy::unwrap_used, reason = "shared test code may panic, as tests do")]

mod atomicity;
mod blocked;
mod bulk;
mod check;
mod database;
mod dead_letters;
mod destinations;
mod discard;
mod drivers;
mod encodings;
mod enqueued;
mod history;
mod ids;
mod inbox;
mod lane;
mod migration_scripts;
mod migrations;
mod order_at_commit;
mod oversized;
mod payloads;
mod positions;
mod races;
mod replication;
mod resets;
mod retention;
mod roles;
mod routes;
mod safety_checks;
mod scheduled;
mod search;
mod setters;
mod skipping;
mod slow;
mod status;
mod store_contract;
mod sweep;
mod unusual_rows;
#[cfg(feature = "wal")]
mod wal;
