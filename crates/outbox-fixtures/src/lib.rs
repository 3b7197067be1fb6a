//! Broker fixtures shared by the adapter tests, the end-to-end tests and the benchmarks.
//!
//! Each broker has a feature and a module that administer a test destination with the broker's client library, never
//! with the adapter under test. Code that only one suite needs stays in that suite. Every function panics on failure.

#![allow(clippy::unwrap_used, reason = "test fixtures may panic like the tests themselves")]

#[cfg(feature = "kafka")]
pub mod kafka;
#[cfg(feature = "nats")]
pub mod nats;
pub mod publishing;
#[cfg(feature = "rabbitmq")]
pub mod rabbitmq;
#[cfg(feature = "redis")]
pub mod redis;
#[cfg(feature = "sns")]
pub mod sns;
#[cfg(feature = "sqs")]
pub mod sqs;
#[cfg(feature = "subscription")]
pub mod subscription;
#[cfg(feature = "tls")]
pub mod tls;
#[cfg(feature = "webhook")]
pub mod webhook;
