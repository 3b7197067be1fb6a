//! Lists failed events that are waiting for an automatic retry.

use std::time::Duration;

use outbox_core::EventId;
use sqlx::PgConnection;
use uuid::Uuid;

use crate::SchemaName;
use crate::admin::operator::{Change, Changed, Operator, Selector};

/// The maximum number of events that one transaction changes.
pub const MAX_CHANGED: u32 = 10_000;

/// An event waiting for a retry. On an ordered route, later events of its aggregate wait too.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Waiting {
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
    /// The time until the next attempt: zero if due, `None` if postponed indefinitely.
    pub due_in: Option<Duration>,
}

type Row = (i64, Uuid, String, String, String, i32, i32, String, String, Option<i64>);

/// Lists up to `most` waiting events with ids above `after` (0 for the first page), in id order. `since` and `before`
/// select by the time of the last failure.
///
/// # Errors
/// Returns the database error.
pub async fn list(
    conn: &mut PgConnection,
    schema: &SchemaName,
    selector: &Selector,
    after: i64,
    most: u32,
) -> Result<Vec<Waiting>, sqlx::Error> {
    selector.page(conn, schema, include_str!("sql/retries_list.sql"), after, most, Waiting::from_row).await
}

/// Ends the backoff of up to [`MAX_CHANGED`] events with ids above `after`, and writes an audit row. Attempt counts are
/// kept.
///
/// # Errors
/// Returns the database error; nothing was changed unless the connection was lost.
pub async fn retry_now(
    conn: &mut PgConnection,
    schema: &SchemaName,
    selector: &Selector,
    operator: &Operator,
    after: i64,
) -> Result<Changed, sqlx::Error> {
    let change = Change {
        action: "retries now",
        select: include_str!("sql/retries_lock.sql"),
        last_id: None,
        change: include_str!("sql/retries_now.sql"),
        option: None,
        most: MAX_CHANGED,
    };
    change.apply(conn, schema, selector, operator, after).await
}

impl Waiting {
    fn from_row(row: Row) -> Self {
        let (id, event_id, aggregate_type, aggregate_id, event_type, attempts, crashes, kind, error, due_in) = row;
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
            due_in: due_in.map(|micros| Duration::from_micros(u64::try_from(micros).unwrap_or(0))),
        }
    }
}
