//! Tests of the testkit's in-memory store and publisher, conformance suites and fault proxy.

#![allow(clippy::unwrap_used, reason = "test fixtures panic on failure, like the tests")]

mod memory_faults;
mod memory_publisher;
mod memory_store;
mod own_publisher;
mod proxy;
mod publisher_contract;
