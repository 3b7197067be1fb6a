//! Events that have failed and wait for their next attempt. Nobody need do anything about them; operators look why.

use std::time::Duration;

use outbox_core::EventId;
use sqlx::PgConnection;
use uuid::Uuid;

use crate::SchemaName;
use crate::admin::operator::Selector;

/// An event that waits for its next attempt. Later ones of its aggregate wait behind it, unless its route keeps no order.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Waiting {
    /// Its row; pages are in this order.
    pub id: i64,
    /// Its identity.
    pub event_id: EventId,
    /// What it is about.
    pub aggregate_type: String,
    /// Which one.
    pub aggregate_id: String,
    /// What happened.
    pub event_type: String,
    /// Charged attempts.
    pub attempts: u32,
    /// Charged crashes.
    pub crashes: u32,
    /// Name of the last error's kind.
    pub kind: String,
    /// The last error.
    pub error: String,
    /// Time until the next attempt, by the database's clock; zero when it is due, `None` when somebody has put it off for
    /// ever.
    pub due_in: Option<Duration>,
}

type Row = (i64, Uuid, String, String, String, i32, i32, String, String, Option<i64>);

/// Lists up to `most` waiting events with ids above `after`, in order; from 0 for the first page. `since` and `before`
/// select by the time of the last failure.
///
/// # Errors
/// What the database said.
pub async fn list(
    conn: &mut PgConnection,
    schema: &SchemaName,
    selector: &Selector,
    after: i64,
    most: u32,
) -> Result<Vec<Waiting>, sqlx::Error> {
    selector.page(conn, schema, include_str!("sql/retries_list.sql"), after, most, Waiting::from_row).await
}

impl Waiting {
    fn from_row(row: Row) -> Self {
        let (id, event_id, aggregate_type, aggregate_id, event_type, attempts, crashes, kind, error, due_in) = row;
        let count = |number| u32::try_from(number).unwrap_or(0); // not negative, by a constraint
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
