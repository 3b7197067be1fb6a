//! Integration tests of the publisher against real NATS servers.

#![allow(clippy::unwrap_used, reason = "test fixtures may panic like the tests themselves")]

mod bad_events;
mod conformance;
mod connecting;
mod fixture;
mod interest;
mod ordered;
mod slow;
#[cfg(feature = "subscriber")]
mod subscriber;
mod topology;
