//! End-to-end tests: relays, real servers, faults. Each test has a deadline; none waits for time to pass.
#![allow(clippy::unwrap_used, reason = "a test may fail, also in its helper functions")]

// The fuzzer's targets are tests here too, and name its crate.
extern crate self as libfuzzer_sys;
pub(crate) use crate::foreign_bytes::fuzzer::fuzz_target;

mod crash_detection;
mod database;
mod deadline;
mod destination;
mod doorbell;
mod embedded;
mod load;
mod pages;
mod queue;
mod recorder;
mod relay;
#[path = "../../crates/outbox-core/tests/sdk/mod.rs"]
mod sdk;
mod tap;

mod atomicity;
mod bad_events;
mod billing;
mod chaos;
mod clocks;
mod clusters;
mod consuming;
mod cost;
mod database_faults;
mod deadlocks;
mod doorbell_costs;
mod dumps;
mod embedding;
mod fail_over;
mod foreign_bytes;
mod formats;
mod herd;
mod history;
mod idle;
mod idle_load;
mod killers;
mod kills;
mod large_events;
mod late_commits;
mod locked;
mod long_outages;
mod metrics;
mod migrating;
mod migrating_types;
mod missing_destinations;
mod monolith;
mod names_and_ids;
mod order;
mod outages;
mod owners;
mod permissions;
mod planted;
mod pooler;
mod producers;
mod production;
mod refusals;
mod retries;
mod routes;
mod saga;
mod scheduled;
mod schema_changes;
mod secrets;
mod server_settings;
mod shutdown;
mod silence;
mod standby;
mod start_on_backlog;
mod status;
mod taken_away;
mod traces;
mod vacuum;
mod walkthrough;
