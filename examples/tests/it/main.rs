//! Tests of the sample applications.
#![allow(clippy::unwrap_used, reason = "shared test code may panic, as tests do")]

#[cfg(feature = "axum-service")]
mod admin;
mod embedded;
