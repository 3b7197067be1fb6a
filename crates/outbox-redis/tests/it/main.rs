//! Integration tests of the publisher against a real Valkey server.

#![allow(clippy::unwrap_used, reason = "test fixtures may panic like the tests themselves")]

mod access;
mod conformance;
mod durability;
mod fixture;
mod outages;
mod streams;
#[cfg(feature = "subscriber")]
mod subscriber;
