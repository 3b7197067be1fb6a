//! Apache Kafka in KRaft mode: private brokers, and the shared broker of a test run.
//!
//! Each broker is one JVM that is also a controller. Starting one takes about 3 s of CPU time, so tests use
//! [`shared()`] unless they need to stop or reconfigure the broker. Automatic topic creation is disabled.

mod admin;
mod binaries;
mod broker;
mod config;
mod console;
pub(crate) mod download;
mod security;
mod shared;

pub use admin::{Partition, create_topic, describe_topic, record_count};
pub use binaries::{HOME_VARIABLE, OLDEST_VERSION, VERSION, find};
pub use broker::Kafka;
pub use config::Options;
pub use console::{console_consumer, verifiable_producer};
pub use security::Security;
pub use shared::{shared, shared_or_skip};

pub use crate::process::Detached;

/// Holds the URL of an existing broker, as `kafka://host:port`. It must be a single node that advertises exactly this
/// host and port. Tests that stop or reconfigure a broker still start their own.
pub const URL_VARIABLE: &str = "OUTBOX_TEST_KAFKA_URL";
