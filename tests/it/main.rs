//! End-to-end tests: relays, real servers, faults. Each test has a deadline; none waits for time to pass.
#![allow(clippy::unwrap_used, reason = "a test may fail, also in its helper functions")]

// The fuzzer's targets are tests here too, and name its crate.
extern crate self as libfuzzer_sys;
pub(crate) use crate::security::fuzz_targets::fuzzer::fuzz_target;

mod fixtures;

mod brokers;
mod chaos;
mod clusters;
mod database;
mod debezium;
mod delivery;
mod failures;
mod manual;
mod operations;
mod ownership;
mod performance;
mod security;
mod wakeup;
