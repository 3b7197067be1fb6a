//! Tests of the server launchers.
#![allow(clippy::unwrap_used, reason = "shared test code may panic, as tests do")]

mod kafka;
mod nats;
mod postgres;
mod rabbitmq;
mod redis;
mod sqs;
