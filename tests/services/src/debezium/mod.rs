//! Debezium's PostgreSQL connector with its outbox event router, which the relay's change data capture is compared
//! with.
//!
//! Tests run it in Kafka Connect, so converters and partitioning are those of a real deployment. The benchmark runs
//! the embedded engine, which needs no broker.

mod connector;
mod worker;

pub use connector::Connector;
pub use worker::{Debezium, VERSION, lint};
