//! The publisher against real servers.

#![allow(clippy::unwrap_used, reason = "what tests share panics as the tests do")]

mod auth;
mod bad_events;
mod conformance;
mod connecting;
mod fixture;
mod limits;
mod ordered;
mod outages;
mod permissions;
mod tls;
mod topology;
