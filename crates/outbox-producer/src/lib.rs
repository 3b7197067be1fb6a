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
//! With the `opentelemetry` feature, events without a `traceparent` header inherit the current span's trace context.

mod driver;
mod error;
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
pub use producer::Producer;
