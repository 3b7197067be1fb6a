//! Integration tests of the publisher against real NATS servers.

#![allow(clippy::unwrap_used, reason = "test fixtures may panic like the tests themselves")]

mod auth;
mod bad_events;
mod conformance;
mod connecting;
mod fixture;
mod limits;
mod ordered;
mod outages;
mod permissions;
#[cfg(feature = "subscriber")]
mod subscriber;
#[cfg(feature = "subscriber")]
mod subscriber_faults;
mod tls;
mod topology;
