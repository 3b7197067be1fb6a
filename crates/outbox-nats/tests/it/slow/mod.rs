//! Fault scenarios, and tests that start a private server.

mod auth;
mod limits;
mod outages;
mod permissions;
#[cfg(feature = "subscriber")]
mod subscriber_faults;
mod tls;
