//! Integration tests of the publisher against a real RabbitMQ broker.

#![allow(clippy::unwrap_used, reason = "test fixtures may panic like the tests themselves")]

mod auth;
mod backpressure;
mod bad_events;
mod cloudevents;
mod conformance;
mod connecting;
mod fixture;
mod latency;
mod limits;
mod logs;
mod outages;
mod probe;
mod properties;
mod routing;
#[cfg(feature = "subscriber")]
mod subscriber;
#[cfg(feature = "subscriber")]
mod subscriber_faults;
#[cfg(feature = "tls")]
mod tls;
mod topology;
