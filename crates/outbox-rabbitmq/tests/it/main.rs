//! The publisher against a real RabbitMQ.

#![allow(clippy::unwrap_used, reason = "what tests share panics as the tests do")]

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
#[cfg(feature = "tls")]
mod tls;
mod topology;
