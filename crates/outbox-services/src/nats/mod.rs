//! NATS with JetStream: private servers, and the shared server of a test run.
//!
//! A server starts in 0.1 s, so a test that needs specific limits, users or certificates starts a private one with
//! [`Nats::start`]. Other tests create their own streams on the [`shared`] server.

mod binaries;
mod server;
mod shared;

pub use binaries::{Binary, Version, download};
pub use server::{Nats, Options, Tls};
pub use shared::{URL_VARIABLE, shared, shared_or_skip};

pub use crate::process::Detached;
