//! Writes outbox events in the caller's transaction, with any PostgreSQL driver.
//!
//! [`Producer`] validates events and turns them into [`Statement`]s. A [`Driver`] binds and executes them.
//!
//! | Driver | Use |
//! |---|---|
//! | tokio-postgres, deadpool-postgres | `Producer<TokioPostgres>`, with the `tokio-postgres` feature |
//! | diesel-async | `Producer<outbox_diesel::Diesel>` |
//! | SeaORM | `Producer<outbox_sea_orm::SeaOrm>` |
//! | sqlx 0.9 | `outbox_pg::Outbox`, which is built on this crate |
//!
//! # Example
//!
//! With tokio-postgres, update a row and enqueue its event in one transaction:
//!
//! ```no_run
//! # #[cfg(feature = "tokio-postgres")]
//! # mod example {
//! use outbox_core::{NewEvent, Payload};
//! use outbox_producer::{Producer, TokioPostgres};
//!
//! async fn pay(client: &mut tokio_postgres::Client, order: i64) -> Result<(), Box<dyn std::error::Error>> {
//!     let producer = Producer::<TokioPostgres>::default();
//!     let payload = Payload::json(&serde_json::json!({ "order": order }))?;
//!     let event = NewEvent::new("order", order.to_string(), "order.paid", payload);
//!
//!     let tx = client.transaction().await?;
//!     tx.execute("UPDATE orders SET paid = true WHERE id = $1", &[&order]).await?;
//!     producer.enqueue(&tx, &event).await?;
//!     tx.commit().await?;
//!     Ok(())
//! }
//! # }
//! ```
//!
//! # Cargo features
//!
//! | Feature | Default | Effect |
//! |---|---|---|
//! | `tokio-postgres` | off | Provides the `TokioPostgres` driver |
//! | `opentelemetry` | off | Events without a `traceparent` header inherit the current span's trace context |
//!
//! # Next steps
//!
//! - Create the outbox tables with `outbox-relay migrate up` or the `migrate` module of `outbox-pg`.
//! - See [`Producer`] for batches, scheduled events and custom schemas.
//! - Implement [`Driver`] to support another client library.
//! - Publish committed events with `outbox_relay::Service` in your process, or with the `outbox-relay` binary.

mod driver;
mod error;
mod event_trace;
mod producer;
mod row;
#[cfg(feature = "tokio-postgres")]
mod tokio_postgres;
#[cfg(feature = "opentelemetry")]
mod trace;

#[cfg(feature = "tokio-postgres")]
pub use self::tokio_postgres::TokioPostgres;
pub use driver::{Driver, Parameter, Statement};
pub use error::EnqueueError;
#[doc(hidden)]
pub use event_trace::EventTrace;
pub use producer::Producer;
