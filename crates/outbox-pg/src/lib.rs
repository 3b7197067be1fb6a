//! The PostgreSQL outbox: schema, producer API and the store used by relays.
//!
//! | You write | start with |
//! |---|---|
//! | a service that emits events | [`Outbox`], in your own transaction |
//! | an idempotent consumer | [`inbox::Inbox`] |
//! | a relay of your own | [`PgStore`], [`Doorbell`], [`Retention`], [`Sampler`] |
//! | change data capture | the module `wal` (feature `wal`) |
//! | a tool for operators | [`migrate`], [`check`], [`status`], [`events`], [`routes`], [`audit`], and by state [`retries`], [`blocked`], [`dead_letters`], [`scheduled`], [`history`] |
//!
//! Events must be written on your transaction's `sqlx` connection, so the `sqlx` version is part of the public API.

mod admin;
mod db;
mod doorbell;
pub mod inbox;
mod maintenance;
pub mod migrate;
mod producer;
mod reader;
mod store;
#[cfg(feature = "wal")]
pub mod wal;

pub use admin::{audit, blocked, check, dead_letters, events, history, operator, retries, routes, scheduled, status};
pub use db::config::PgConfig;
pub use db::password::{Login, PasswordSource};
pub use db::schema::{InvalidSchemaName, SchemaName};
pub use doorbell::{Doorbell, DoorbellError, DoorbellHealth};
pub use maintenance::retention;
pub use maintenance::retention::{Partition, Retention, RetentionHealth};
pub use maintenance::sampler::{Figures, LatestFigures, Sampler};
pub use migrate::roles::Role;
pub use outbox_core::ConfigError;
pub use producer::error::EnqueueError;
pub use producer::outbox::{MAX_ENQUEUED, Outbox};
pub use producer::writer::{Cancellation, Writer};
pub use store::PgStore;
