//! Integration tests of the publisher against a real RabbitMQ broker.

#![allow(clippy::unwrap_used, reason = "test fixtures may panic like the tests themselves")]

mod bad_events;
mod cloudevents;
mod conformance;
mod connecting;
mod fixture;
mod latency;
mod logs;
mod probe;
mod properties;
mod routing;
mod slow;
#[cfg(feature = "subscriber")]
mod subscriber;
mod topology;
