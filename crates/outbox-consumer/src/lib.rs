//! Typed event handlers that are the same on every broker.
//!
//! A [`Consumer`] receives events from a [`Subscriber`], stores them once in a local queue in your PostgreSQL database,
//! and acknowledges them. An embedded relay then calls your handlers, each in a transaction.
//!
//! - A handler's database effects commit exactly once.
//! - An aggregate's events are handled in the order in which the broker delivered them, across retries, crashes and
//!   replicas. Different aggregates are handled concurrently.
//! - An event that fails, cannot be read or has no handler is retried, and its aggregate's later events wait. A
//!   deployed fix or a rollback therefore drains the aggregate in order.
//! - An event is deleted without a handler only if its type is [ignored](ConsumerBuilder::ignore).
//! - The local queue is an outbox schema, so `outbox-relay`'s commands and console work on it.
//!
//! # Example
//!
//! A [`Service`] runs consumers, alone or together with a relay and your server:
//!
//! ```no_run
//! use outbox_consumer::{Consumer, Context, Event, PgConfig, Service, shutdown_signal, url};
//!
//! #[derive(serde::Deserialize, Event)]
//! #[event(aggregate_type = "order", event_type = "order.placed")]
//! struct OrderPlaced {
//!     #[event(aggregate_id)]
//!     order: i64,
//! }
//!
//! async fn bill(event: OrderPlaced, cx: &mut Context) -> anyhow::Result<()> {
//!     sqlx::query("INSERT INTO invoices (order_id) VALUES ($1)").bind(event.order).execute(cx.db()).await?;
//!     Ok(())
//! }
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! // This URL needs the `rabbitmq` feature of `outbox-relay`.
//! let subscriber = url::subscriber("amqp://localhost?queue=billing")?;
//! let database = PgConfig::new("postgres://localhost/app");
//! let consumer = Consumer::builder("billing", database, subscriber).handle(bill);
//! Service::builder().consumer(consumer).build()?.run(shutdown_signal()).await?;
//! # Ok(())
//! # }
//! ```
//!
//! # Cargo features
//!
//! `opentelemetry`, off by default, continues each event's trace in its handlers. This crate depends on no broker.
//!
//! `aws-lc-rs`, on by default, or `ring` chooses the crypto provider for TLS.
//!
//! # Where to go next
//!
//! [`Context`] describes what a handler can do and how it fails, and [`ConsumerBuilder`] lists the settings.
//! The manual's page is `docs/guides/consuming.md`.

mod admission;
mod attempt;
mod chain;
mod consumer;
mod context;
mod dispatcher;
mod failure;
mod group;
mod handler;
mod handler_database;
mod health;
mod ignored;
mod message;
mod missing_handler;
mod options;
mod outbox;
mod registry;
mod runs;
mod sharing;
mod skipped;
mod span;
mod transactions;

pub use bytes::Bytes;
pub use chain::{HandlerFailure, Next};
pub use consumer::Consumer;
pub use consumer::builder::ConsumerBuilder;
pub use context::Context;
pub use handler::{HandlerFn, HandlerResult};
pub use health::{ConsumerCounters, ConsumerHealth};
pub use message::{MappingResult, Message, derived_id};
pub use options::HandlerOptions;
pub use outbox::HandlerOutbox;
pub use outbox_core::wire::{Format, Unreadable};
pub use outbox_core::{
    self, ConfigError, Decode, Envelope, ErrorKind, Errors, Event, EventId, Headers, NewEvent, Payload, PublishError,
    Subscriber, TypeNames,
};
pub use outbox_core::{Mapped, mapping};
pub use outbox_pg::inbox::Inbox;
pub use outbox_pg::{Cancellation, EnqueueError, Outbox, PasswordSource, PgConfig, SchemaName};
pub use outbox_relay::{
    HandlerError, OnDead, PgRelay, PgRelayHealth, RouteConfig, RunError, Service, shutdown_signal, url,
};
pub use skipped::SkippedType;
pub use sqlx;
