//! Integration tests of the publisher against the MiniStack emulator and a stub server.

#![allow(clippy::unwrap_used, reason = "test fixtures may panic like the tests themselves")]

mod auth;
mod conformance;
mod fixture;
mod responses;
mod subscriptions;
mod topology;
