//! Integration tests of the publisher against real Kafka brokers, and against a fake broker for faults that a real one
//! cannot produce on demand.

#![allow(clippy::unwrap_used, reason = "test fixtures may panic like the tests themselves")]

mod auth;
mod bad_events;
mod conformance;
mod connecting;
mod fixture;
mod limits;
mod old_broker;
mod ordered;
mod outages;
mod partitions;
mod probe;
mod relay_config;
mod remedies;
mod responses;
mod security;
#[cfg(feature = "subscriber")]
mod subscriber;
#[cfg(feature = "subscriber")]
mod subscriber_faults;
mod tls;
mod topology;
