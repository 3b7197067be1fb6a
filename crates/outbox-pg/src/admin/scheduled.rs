//! Lists and cancels scheduled events.

use std::time::SystemTime;

use outbox_core::EventId;
use sqlx::PgConnection;
use uuid::Uuid;

use crate::SchemaName;
use crate::admin::operator::{Change, Changed, Operator, Selector, system_time};

/// The maximum events cancelled per transaction, which keeps locks under a second.
pub const MAX_CHANGED: u32 = 10_000;

/// A scheduled event.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Scheduled {
    /// The row id, which follows insertion order. Listings are sorted and paginated by it.
    pub id: i64,
    /// The event id.
    pub event_id: EventId,
    /// The aggregate type.
    pub aggregate_type: String,
    /// The aggregate id.
    pub aggregate_id: String,
    /// The event type.
    pub event_type: String,
    /// When the event is due, by the database clock.
    pub due_at: SystemTime,
}

type Row = (i64, Uuid, String, String, String, i64);

/// Lists up to `most` scheduled events with ids above `after` (0 for the first page). `since` and `before` select by
/// creation time. A selector with an error filter matches nothing.
///
/// # Errors
/// Returns the database error.
pub async fn list(
    conn: &mut PgConnection,
    schema: &SchemaName,
    selector: &Selector,
    after: i64,
    most: u32,
) -> Result<Vec<Scheduled>, sqlx::Error> {
    selector.page(conn, schema, include_str!("sql/scheduled_list.sql"), after, most, Scheduled::from_row).await
}

/// Deletes scheduled events with ids above `after`. Writes an audit record.
///
/// # Errors
/// Returns the database error. Nothing was changed, unless the connection was lost during commit.
pub async fn cancel(
    conn: &mut PgConnection,
    schema: &SchemaName,
    selector: &Selector,
    operator: &Operator,
    after: i64,
) -> Result<Changed, sqlx::Error> {
    let change = Change {
        action: "scheduled cancel",
        select: include_str!("sql/scheduled_lock.sql"),
        last_id: None,
        change: include_str!("sql/scheduled_cancel.sql"),
        option: None,
        most: MAX_CHANGED,
    };
    change.apply(conn, schema, selector, operator, after).await
}

impl Scheduled {
    fn from_row((id, event_id, aggregate_type, aggregate_id, event_type, due_at): Row) -> Self {
        let (event_id, due_at) = (EventId::from_uuid(event_id), system_time(due_at));
        Self { id, event_id, aggregate_type, aggregate_id, event_type, due_at }
    }
}
