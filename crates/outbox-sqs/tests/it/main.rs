//! The publisher against servers that speak SQS.

#![allow(clippy::unwrap_used, reason = "what tests share panics as the tests do")]

mod auth;
mod bad_events;
mod conformance;
mod connecting;
mod fair_queues;
mod fixture;
mod limits;
mod outages;
mod responses;
mod tls;
mod topology;
