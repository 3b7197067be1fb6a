//! A transactional outbox for PostgreSQL.
//!
//! A service writes an event in the same transaction as the change that it describes, so both commit or neither does. A
//! relay then publishes the committed events to a broker, at least once and by default in order per aggregate. This
//! crate is the database side: the schema, the producer API, a consumer inbox, operator queries and the relay's store.
//!
//! # Example
//!
//! ```no_run
//! use outbox_core::{NewEvent, Payload};
//! use outbox_pg::{Outbox, SchemaName, migrate};
//! use sqlx::{Connection, PgConnection};
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let mut conn = PgConnection::connect("postgres://app@localhost/shop").await?;
//!     // Creates or upgrades the tables in the `outbox` schema.
//!     migrate::ensure(&mut conn, &SchemaName::default()).await?;
//!     let outbox = Outbox::default();
//!
//!     let mut tx = conn.begin().await?;
//!     sqlx::query("UPDATE orders SET state = 'paid' WHERE id = 17").execute(&mut *tx).await?;
//!     let payload = Payload::json(&serde_json::json!({ "order": 17 }))?;
//!     let event = NewEvent::new("order", "17", "order.paid", payload);
//!     outbox.in_transaction(&mut tx).enqueue(&event).await?;
//!     tx.commit().await?;
//!     Ok(())
//! }
//! ```
//!
//! Events are written on your `sqlx` transaction, so the `sqlx` version (0.9) is part of the public API.
//!
//! Enqueue with [`Outbox::in_transaction`], as above. A handler uses its `outbox_consumer::Context` instead, and other
//! database drivers use `outbox_producer::Producer`.
//!
//! # Cargo features
//!
//! Only `aws-lc-rs` is enabled by default.
//!
//! | Feature | Effect |
//! |---|---|
//! | `aws-lc-rs`, `ring` | Choose the crypto provider for TLS, also in your own sqlx pool. One of them is required |
//! | `opentelemetry` | Adds the current trace context to enqueued events, which an embedded relay and handlers continue |
//! | `wal` | Adds `wal`, for change data capture from the write-ahead log, and `adopt`, for existing outbox tables |
//!
//! # Where to go next
//!
//! | Task | Start with |
//! |---|---|
//! | Write, schedule or cancel events | [`Outbox`], [`Writer`] |
//! | Skip duplicates in a consumer | [`inbox`] |
//! | Install the schema and its roles | [`migrate`] |
//! | Publish events | `outbox_relay::Service` in your process, or the `outbox-relay` binary |
//! | Serve many outboxes from one process | `outbox_relay::outboxes`, which builds on [`outboxes`] |
//! | Inspect an outbox | [`check`], [`status`], [`events`], [`routes`], [`audit`] |
//! | Manage events by state | [`retries`], [`blocked`], [`dead_letters`], [`scheduled`], [`history`] |
//!
//! [`PgStore`], [`Doorbell`], [`Retention`] and [`Sampler`] are the low-level parts of a relay. To embed one, use
//! `outbox_relay::Service`, which configures and runs them together.

#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod admin;
#[cfg(feature = "wal")]
pub mod adopt;
mod db;
mod doorbell;
pub mod inbox;
#[doc(hidden)]
pub mod layout;
mod maintenance;
pub mod migrate;
pub mod outboxes;
mod producer;
#[doc(hidden)]
pub mod queues;
mod reader;
mod shared;
mod store;
#[doc(hidden)]
pub mod unstable;
#[cfg(feature = "wal")]
pub mod wal;

pub use admin::{audit, blocked, check, dead_letters, events, history, operator, retries, routes, scheduled, status};
pub use db::config::PgConfig;
pub use db::error::QueryError;
pub use db::password::{Login, PasswordSource};
pub use db::schema::{InvalidSchemaName, SchemaName};
pub use doorbell::{Doorbell, DoorbellError, DoorbellHealth};
pub use maintenance::retention;
pub use maintenance::retention::{Partition, Retention, RetentionHealth};
pub use maintenance::sampler::{Figures, LatestFigures, Sampler};
pub use migrate::roles::{Role, RoleNames};
pub use outbox_core::ConfigError;
pub use producer::error::EnqueueError;
pub use producer::outbox::{MAX_ENQUEUED, Outbox};
pub use producer::writer::{Cancellation, Writer};
pub use shared::SharedConnections;
pub use store::PgStore;
