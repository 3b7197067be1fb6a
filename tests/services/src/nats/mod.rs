//! NATS with JetStream: private servers, and the shared server of a test run.
//!
//! A server starts in 0.1 s, so a test that needs specific limits, users or certificates starts a private one with
//! [`Nats::start`]. Other tests create their own streams on the [`shared()`] server.

mod binaries;
mod server;
mod shared;

pub use binaries::{Binary, Version, download};
pub use server::{Nats, Options, Tls};
pub use shared::{shared, shared_or_skip};

pub use crate::process::Detached;

/// Holds the URL of an existing server, such as `nats://127.0.0.1:4222`. It must be 2.10 or newer, with JetStream.
pub const URL_VARIABLE: &str = "OUTBOX_TEST_NATS_URL";
