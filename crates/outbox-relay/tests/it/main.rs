//! Integration tests of the engine and the binary.
#![allow(clippy::unwrap_used, reason = "shared test code may panic, as tests do")]

#[cfg(feature = "cli")]
mod cli;
mod engine;
