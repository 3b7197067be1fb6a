//! Integration tests of the derive macro and the message formats.
#![allow(clippy::unwrap_used, reason = "shared test code may panic, as tests do")]

#[cfg(feature = "derive")]
mod derive;
mod independent_reader;
mod read;
mod sdk;
mod wire;
