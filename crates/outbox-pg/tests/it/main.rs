//! Tests of `outbox-pg` against a real server, each in a database of its own.
#![allow(clippy::unwrap_used, reason = "a test may fail, also in its helper functions")]

mod atomicity;
mod blocked;
mod bulk;
mod check;
mod connecting;
mod database;
mod dead_letters;
mod encodings;
mod enqueued;
mod history;
mod ids;
mod inbox;
mod kept_plans;
mod lane;
mod late_commits;
mod migrations;
mod migrations_live;
mod migrations_rows;
mod odd_rows;
mod old_snapshot;
mod oversized;
mod payloads;
mod plans;
mod plans_matching;
mod races;
mod refusals;
mod resets;
mod retention;
mod roles;
mod routes;
mod scheduled;
mod schema_names;
mod search;
mod status;
mod store_contract;
