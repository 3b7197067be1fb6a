//! These tests start servers of their own, so they run with `--ci`.

mod kafka;
mod nats;
mod postgres;
mod rabbitmq;
mod redis;
mod sqs;
