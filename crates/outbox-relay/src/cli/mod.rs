//! The command line: parses arguments, calls the daemon or the admin service, and prints the result.
//!
//! [`Cli`] adds your own publishers and transforms to it. See `outbox-relay --help` and
//! `docs/reference/configuration.md`.
//!
//! In a pipe or file, a list's rows are not padded, and its headings go to stderr.

mod all_outboxes;
mod args;
mod brokers;
mod builder;
mod bulk;
mod commands;
mod credentials;
mod daemon;
mod discover;
mod dispatch;
mod each;
mod find_outbox;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod help;
mod logging;
mod print;
mod selection;
mod settings;
mod source;

use std::process::ExitCode;

pub use self::brokers::custom::Secret;
pub use self::builder::Cli;

/// Runs the command-line interface without additions. This is the binary's `main`; see [`Cli::run`].
pub fn main() -> ExitCode {
    Cli::new().with_name(crate::command_line::STOCK_NAME).run()
}
