//! End-to-end tests that run relays against real databases and brokers, with injected faults.
#![allow(clippy::unwrap_used, reason = "test helpers report failures by panicking")]

// The fuzz targets are included as tests and import `libfuzzer_sys::fuzz_target`, so this crate stands in for it.
extern crate self as libfuzzer_sys;
pub(crate) use crate::security::fuzz_targets::fuzzer::fuzz_target;

mod fixtures;

mod adopt;
mod brokers;
mod chaos;
mod clusters;
mod consumers;
mod database;
mod debezium;
mod delivery;
mod failures;
mod frameworks;
mod manual;
mod operations;
mod outboxes;
mod ownership;
mod performance;
mod procedures;
mod queues;
mod security;
mod wakeup;
