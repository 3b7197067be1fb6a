//! Scheduled events: they wait for the time at which they are due. An operator looks at them, and cancels them until then.

use std::time::SystemTime;

use outbox_core::EventId;
use sqlx::PgConnection;
use uuid::Uuid;

use crate::SchemaName;
use crate::admin::operator::{Change, Changed, Operator, Selector, system_time};

/// The most events that one transaction cancels: it takes below a second, and no lock is held for longer.
pub const MAX_CHANGED: u32 = 10_000;

/// A scheduled event.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Scheduled {
    /// Its row; pages are in this order, which is that of writing.
    pub id: i64,
    /// Its identity.
    pub event_id: EventId,
    /// What it is about.
    pub aggregate_type: String,
    /// Which one.
    pub aggregate_id: String,
    /// What happens then.
    pub event_type: String,
    /// When it is due, by the database's clock.
    pub due_at: SystemTime,
}

type Row = (i64, Uuid, String, String, String, i64);

/// Lists up to `most` scheduled events with ids above `after`, in order; from 0 for the first page. They have no kind, and
/// their times are those at which they were written.
///
/// # Errors
/// What the database said.
pub async fn list(
    conn: &mut PgConnection,
    schema: &SchemaName,
    selector: &Selector,
    after: i64,
    most: u32,
) -> Result<Vec<Scheduled>, sqlx::Error> {
    selector.page(conn, schema, include_str!("sql/scheduled_list.sql"), after, most, Scheduled::from_row).await
}

/// Cancels scheduled events with ids above `after`: they are deleted, and never sent. Writes a row of `audit`.
///
/// # Errors
/// What the database said; then nothing was changed, unless the connection was lost.
pub async fn cancel(
    conn: &mut PgConnection,
    schema: &SchemaName,
    selector: &Selector,
    operator: &Operator,
    after: i64,
) -> Result<Changed, sqlx::Error> {
    let change = Change {
        action: "scheduled cancel",
        choose: include_str!("sql/scheduled_lock.sql"),
        change: include_str!("sql/scheduled_cancel.sql"),
        option: None,
        most: MAX_CHANGED,
    };
    change.make(conn, schema, selector, operator, after).await
}

impl Scheduled {
    fn from_row((id, event_id, aggregate_type, aggregate_id, event_type, due_at): Row) -> Self {
        let (event_id, due_at) = (EventId::from_uuid(event_id), system_time(due_at));
        Self { id, event_id, aggregate_type, aggregate_id, event_type, due_at }
    }
}
