//! The command line: parses arguments, calls the daemon or the admin service, and prints the result.
//!
//! [`Cli`] adds your own publishers and transforms to it. See `outbox-relay --help` and `docs/reference/configuration.md`.

mod adopt;
mod all_outboxes;
mod args;
mod audit;
mod backfill;
mod blocked;
mod brokers;
mod builder;
mod change;
mod check;
mod columns;
mod credentials;
mod daemon;
mod dead_letters;
mod dispatch;
mod each;
mod enqueue;
mod erase;
mod events;
mod filter;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod gaps;
mod generate;
mod handlers;
mod help;
mod inbox;
mod init;
mod list;
mod logging;
mod migrate;
mod notes;
mod output;
mod program;
mod provision;
mod purge;
mod replay;
mod retries;
mod routes;
mod scheduled;
mod selection;
mod settings;
mod source;
mod status;
mod verify;
mod wal;

use std::process::ExitCode;

pub use self::brokers::custom::Secret;
pub use self::builder::Cli;

/// Runs the command-line interface without additions. This is the binary's `main`; see [`Cli::run`].
#[must_use]
pub fn main() -> ExitCode {
    Cli::new().with_name(program::STOCK_NAME).run()
}
