//! The publisher against a real HTTP server.

#![allow(clippy::unwrap_used, reason = "what tests share panics as the tests do")]

mod addresses;
mod auth;
mod bad_events;
mod conformance;
mod connecting;
mod fixture;
mod logs;
mod outages;
mod proxy;
mod responses;
mod tls;
mod wire;
