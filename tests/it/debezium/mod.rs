//! Capture compared with Debezium's outbox event router, running in Kafka Connect.

mod consumer;
mod fixture;
mod handover;
mod records;
