//! Integration tests of the publisher against SQS emulators and a stub server.

#![allow(clippy::unwrap_used, reason = "test fixtures may panic like the tests themselves")]

mod auth;
mod bad_events;
mod conformance;
mod connecting;
mod fair_queues;
mod fixture;
mod responses;
mod slow;
#[cfg(feature = "subscriber")]
mod subscriber;
mod topology;
