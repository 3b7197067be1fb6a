//! Blocked events. With `on_dead = "block"`, a permanently failed event holds up its aggregate until an operator
//! retries or skips it.
//!
//! A running relay notices a retry or skip within its poll interval. It takes up to a second instead if that interval
//! is longer than a second, or if many events are waiting.

use std::time::Duration;

use outbox_core::EventId;
use sqlx::PgConnection;
use uuid::Uuid;

use crate::SchemaName;
use crate::admin::operator::{Change, Changed, Operator, Selector};

/// The maximum events changed per transaction, which keeps locks under a second.
pub const MAX_CHANGED: u32 = 10_000;

/// A blocked event. On an ordered route, it is the first of its aggregate.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Blocked {
    /// The row id, by which listings are sorted and paginated.
    pub id: i64,
    /// The event id.
    pub event_id: EventId,
    /// The aggregate type.
    pub aggregate_type: String,
    /// The aggregate id.
    pub aggregate_id: String,
    /// The event type.
    pub event_type: String,
    /// The number of failed attempts.
    pub attempts: u32,
    /// The number of relay crashes attributed to this event.
    pub crashes: u32,
    /// The kind of the last error.
    pub kind: String,
    /// The last error.
    pub error: String,
    /// How long the event has been blocked, by the database clock.
    pub since: Duration,
}

type Row = (i64, Uuid, String, String, String, i32, i32, String, String, i64);

/// Lists up to `most` blocked events with ids above `after` (0 for the first page), in id order.
///
/// # Errors
/// Returns the database error.
pub async fn list(
    conn: &mut PgConnection,
    schema: &SchemaName,
    selector: &Selector,
    after: i64,
    most: u32,
) -> Result<Vec<Blocked>, sqlx::Error> {
    selector.page(conn, schema, include_str!("sql/blocked_list.sql"), after, most, Blocked::from_row).await
}

/// Retries blocked events with ids above `after` immediately, resetting attempts and crashes. Writes an audit record.
///
/// # Errors
/// Returns the database error. Nothing was changed, unless the connection was lost during commit.
pub async fn retry(
    conn: &mut PgConnection,
    schema: &SchemaName,
    selector: &Selector,
    operator: &Operator,
    after: i64,
) -> Result<Changed, sqlx::Error> {
    let change = include_str!("sql/blocked_retry.sql");
    blocked("blocked retry", change).apply(conn, schema, selector, operator, after).await
}

/// Moves blocked events with ids above `after` to the dead letters, unblocking their aggregates. Writes an audit
/// record.
///
/// # Errors
/// See [`retry`].
pub async fn skip(
    conn: &mut PgConnection,
    schema: &SchemaName,
    selector: &Selector,
    operator: &Operator,
    after: i64,
) -> Result<Changed, sqlx::Error> {
    let change = include_str!("sql/blocked_skip.sql");
    blocked("blocked skip", change).apply(conn, schema, selector, operator, after).await
}

const fn blocked(action: &'static str, change: &'static str) -> Change {
    Change {
        action,
        select: include_str!("sql/blocked_lock.sql"),
        last_id: None,
        change,
        option: None,
        most: MAX_CHANGED,
    }
}

impl Blocked {
    fn from_row(row: Row) -> Self {
        let (id, event_id, aggregate_type, aggregate_id, event_type, attempts, crashes, kind, error, since) = row;
        let count = |number| u32::try_from(number).unwrap_or(0); // a CHECK constraint excludes negative counts
        Self {
            id,
            event_id: EventId::from_uuid(event_id),
            aggregate_type,
            aggregate_id,
            event_type,
            attempts: count(attempts),
            crashes: count(crashes),
            kind,
            error,
            since: Duration::from_micros(u64::try_from(since).unwrap_or(0)),
        }
    }
}
