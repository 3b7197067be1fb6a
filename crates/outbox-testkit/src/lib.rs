//! Test support for the outbox. Use it only as a development dependency.
//!
//! Service tests can assert on [`expected`] events. The crate also provides conformance suites, random events for
//! round-trip tests, an in-memory store and publisher, a fault proxy, the history checker, certificates, a crypto
//! provider and launchers for real services.

pub mod certificates;
pub mod crypto;
pub mod expected;
pub mod golden;
pub mod history;
pub mod kafka_gateway;
pub mod memory;
pub mod proxy;
pub mod publisher_suite;
pub mod round_trip;
pub mod store_suite;
pub use outbox_services as services;
