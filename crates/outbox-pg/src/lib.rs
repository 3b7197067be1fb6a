//! The PostgreSQL outbox: schema, producer API and the store used by relays.
//!
//! | You write | start with |
//! |---|---|
//! | a service that emits events | [`Outbox`], in your own transaction |
//! | an idempotent consumer | [`inbox::Inbox`] |
//! | a relay of your own | [`PgStore`], [`Doorbell`], [`Retention`], [`Sampler`] |
//! | a tool for operators | [`migrate`], [`check`], [`status`], and by state [`retries`], [`blocked`], [`dead_letters`], [`scheduled`], [`history`] |
//!
//! Events must be written on your transaction's `sqlx` connection, so the `sqlx` version is part of the public API.

pub mod blocked;
pub mod check;
mod config;
mod connect;
pub mod dead_letters;
mod destination;
mod doorbell;
mod enqueue;
mod enqueue_later;
mod enqueued;
mod error;
pub mod history;
mod identity;
pub mod inbox;
mod locked;
mod matching;
mod memory;
pub mod migrate;
mod migrate_steps;
mod notes;
pub mod operator;
mod ownership;
mod pace;
mod page;
mod plans;
mod promote;
mod reach;
mod read;
mod read_sql;
pub mod retention;
pub mod retries;
mod roles;
mod row;
mod sampler;
pub mod scheduled;
mod schema;
mod sequence;
mod session;
mod settle;
pub mod status;
mod store;
mod write_back;

pub use config::PgConfig;
pub use doorbell::{Doorbell, DoorbellError, DoorbellHealth};
pub use enqueue::{EnqueueError, Outbox};
pub use enqueue_later::Cancellation;
pub use enqueued::MAX_ENQUEUED;
pub use outbox_core::ConfigError;
pub use retention::{Partition, Retention, RetentionHealth};
pub use roles::Role;
pub use sampler::{Figures, LatestFigures, Sampler};
pub use schema::{InvalidSchemaName, SchemaName};
pub use store::PgStore;
