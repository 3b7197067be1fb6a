//! Credentials, redaction and untrusted input.

mod database_access;
pub(crate) mod fuzz_targets;
mod secrets;
