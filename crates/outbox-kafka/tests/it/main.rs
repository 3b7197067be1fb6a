//! The publisher against a real broker, and against one that answers as told where no real one can be brought to.

#![allow(clippy::unwrap_used, reason = "what tests share panics as the tests do")]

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
mod tls;
mod topology;
