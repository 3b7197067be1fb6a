//! The business code of an order service. It depends on no relay or broker.

use std::borrow::Cow;

use outbox_core::{Event, EventId, Payload, PayloadError};
use outbox_pg::{EnqueueError, Outbox};
use serde::Serialize;
use sqlx::{PgConnection, PgTransaction};

/// An item was added to an order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ItemAdded {
    /// The order ID.
    pub order: i64,
    /// The order's version after this change. It starts at 1 and increases with each item.
    pub version: i64,
    /// The new order total.
    pub total_cents: i64,
}

// `Event` is implemented by hand instead of derived, because the event type depends on the event's fields.
impl Event for ItemAdded {
    fn aggregate_type(&self) -> Cow<'_, str> {
        "order".into()
    }

    fn aggregate_id(&self) -> Cow<'_, str> {
        self.order.to_string().into()
    }

    fn event_type(&self) -> Cow<'_, str> {
        if self.version == 1 { "order.placed".into() } else { "order.changed".into() }
    }

    fn payload(&self) -> Result<Payload, PayloadError> {
        Payload::json(self)
    }
}

/// Why an order could not be changed.
#[derive(Debug, thiserror::Error)]
pub enum OrderError {
    /// A database operation failed.
    #[error("the order could not be written")]
    Database(#[from] sqlx::Error),
    /// The event could not be written.
    #[error("the event could not be written")]
    Event(#[from] EnqueueError),
}

/// Creates the `orders` table.
///
/// # Errors
/// Returns the database error.
pub async fn create_table(conn: &mut PgConnection) -> Result<(), OrderError> {
    let sql = "CREATE TABLE IF NOT EXISTS orders (
                   id bigint PRIMARY KEY,
                   version bigint NOT NULL DEFAULT 1,
                   total_cents bigint NOT NULL
               )";
    sqlx::query(sql).execute(conn).await?;
    Ok(())
}

/// Adds an item to an order and enqueues the event in the same transaction.
///
/// The update locks the order's row, so its events are delivered in commit order.
///
/// # Errors
/// Roll back the transaction after any error.
pub async fn add_item(
    tx: &mut PgTransaction<'_>,
    outbox: &Outbox,
    order: i64,
    cents: i64,
) -> Result<(EventId, ItemAdded), OrderError> {
    let added = update_order(tx, order, cents).await?;
    let event = outbox.in_transaction(tx).enqueue(&added).await?;
    Ok((event, added))
}

/// Creates or updates the order, which locks its row.
pub(crate) async fn update_order(conn: &mut PgConnection, order: i64, cents: i64) -> Result<ItemAdded, OrderError> {
    let sql = "INSERT INTO orders (id, total_cents) VALUES ($1, $2)
               ON CONFLICT (id) DO UPDATE
               SET version = orders.version + 1, total_cents = orders.total_cents + excluded.total_cents
               RETURNING version, total_cents";
    let (version, total_cents) = sqlx::query_as(sql).bind(order).bind(cents).fetch_one(conn).await?;
    Ok(ItemAdded { order, version, total_cents })
}
