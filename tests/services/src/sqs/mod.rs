//! SQS emulators: private instances, and the shared emulator of a test run.
//!
//! These servers are not AWS; [`Emulator`] lists the differences. An emulator starts in 0.5 s. Most tests create their
//! own queues on the [`shared()`] one. A test that kills or pauses its server starts a private one with [`Sqs::start`].
//! Emulators listen only on loopback and accept any credentials.

mod emulator;
mod install;
mod server;
mod shared;

pub use emulator::Emulator;
pub use install::install;
pub use server::Sqs;
pub use shared::{shared, shared_ministack, shared_ministack_or_skip, shared_or_skip};

pub use crate::process::Detached;

/// The environment variable that holds the endpoint of an existing SQS-compatible server, such as
/// `http://127.0.0.1:4566`. The server must accept any credentials.
pub const URL_VARIABLE: &str = "OUTBOX_TEST_SQS_URL";

/// The environment variable that holds the endpoint of an existing server that emulates both SNS and SQS.
pub const SNS_URL_VARIABLE: &str = "OUTBOX_TEST_SNS_URL";
