//! The publisher against a real broker, and against one that answers as told where no real one can be brought to.

#![allow(clippy::unwrap_used, reason = "what tests share panics as the tests do")]

mod answers;
mod authentication;
mod batches;
mod broker;
mod connecting;
mod contract;
mod health_check;
mod java_client;
mod limits;
mod managed;
mod old_broker;
mod ordered;
mod outage;
mod partitions;
mod relay_config;
mod remedies;
mod security;
mod tls;
mod topics;
