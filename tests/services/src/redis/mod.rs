//! Valkey, a fork of Redis: private servers, and the shared server of a test run.
//!
//! A server starts in 0.1 s, so a test that needs specific limits, users or certificates starts a private one with
//! [`Redis::start_with`]. Other tests create their own streams on the [`shared()`] server.

mod binaries;
mod server;
mod shared;

pub use binaries::{Binary, download, download_redis};
pub use server::{Options, Redis, Tls};
pub use shared::{shared, shared_or_skip};

pub use crate::process::Detached;

/// Holds the URL of an existing Redis or Valkey server, such as `redis://127.0.0.1:6379`. It must be 7.2 or newer,
/// with `appendonly yes` and `appendfsync always`.
pub const URL_VARIABLE: &str = "OUTBOX_TEST_REDIS_URL";
