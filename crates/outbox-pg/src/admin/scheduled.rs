//! Lists and cancels scheduled events.

use std::time::SystemTime;

use outbox_core::EventId;
use sqlx::{Arguments as _, AssertSqlSafe, FromRow, PgConnection};

use crate::SchemaName;
use crate::admin::change::{Change, ExtraParameter};
use crate::admin::operator::{Changed, Operator, Selector};
use crate::admin::timestamp::{Micros, micros};
use crate::db::error::QueryError;
use crate::db::{session, statement};

/// The maximum events cancelled per transaction, which keeps locks under a second.
pub const MAX_CHANGED: u32 = 10_000;

/// A scheduled event.
#[derive(Debug, Clone, PartialEq, Eq, FromRow)]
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
    #[sqlx(try_from = "Micros")]
    pub due_at: SystemTime,
}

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
) -> Result<Vec<Scheduled>, QueryError> {
    let mut arguments = selector.arguments(after, most)?;
    arguments.add(selector.due_before.map(micros)).map_err(sqlx::Error::Encode)?;
    let sql = Selector::sql(schema, include_str!("sql/scheduled_list.sql"));

    Ok(session::fetch_all(conn, statement::query_with(AssertSqlSafe(sql), arguments)).await?)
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
) -> Result<Changed, QueryError> {
    let change = Change {
        action: "scheduled cancel",
        select_sql: include_str!("sql/scheduled_lock.sql"),
        change_sql: include_str!("sql/scheduled_cancel.sql"),
        extra_parameter: ExtraParameter::Bound(selector.due_before.map(micros)),
        limit: MAX_CHANGED,
    };
    Ok(change.apply(conn, schema, selector, operator, after).await?)
}
