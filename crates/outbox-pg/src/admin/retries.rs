//! Lists failed events that are waiting for an automatic retry.

use std::time::Duration;

use outbox_core::EventId;
use sqlx::{AssertSqlSafe, FromRow, PgConnection};

use crate::SchemaName;
use crate::admin::change::{Change, ExtraParameter};
use crate::admin::operator::{Changed, Operator, Selector};
use crate::admin::status::COUNT_LIMIT;
use crate::admin::timestamp::OptionalMicros;
use crate::db::error::QueryError;
use crate::db::lossy_text::LossyText;
use crate::db::{session, statement};

/// The maximum number of events that one transaction changes.
pub const MAX_CHANGED: u32 = 10_000;

/// An event waiting for a retry. On an ordered route, later events of its aggregate wait too.
#[derive(Debug, Clone, PartialEq, Eq, FromRow)]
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
    #[sqlx(try_from = "i32")]
    pub attempts: u32,
    /// The number of relay crashes attributed to this event.
    #[sqlx(try_from = "i32")]
    pub crashes: u32,
    /// The kind of the last error.
    pub kind: String,
    /// The last error.
    pub error: String,
    /// The time until the next attempt: zero if due, `None` if postponed indefinitely.
    #[sqlx(try_from = "OptionalMicros")]
    pub due_in: Option<Duration>,
}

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
) -> Result<Vec<Waiting>, QueryError> {
    Ok(selector.fetch_page(conn, schema, include_str!("sql/retries_list.sql"), after, most).await?)
}

/// The commonest error of either the blocked or the retrying events of one type.
#[doc(hidden)]
#[derive(Debug, FromRow)]
pub struct CommonError {
    /// The aggregate type.
    #[sqlx(rename = "aggregate_type_bytes", try_from = "LossyText")]
    pub aggregate_type: String,
    /// The event type.
    #[sqlx(rename = "event_type_bytes", try_from = "LossyText")]
    pub event_type: String,
    /// Whether the events are blocked.
    #[sqlx(rename = "blocked")]
    pub is_blocked: bool,
    /// The start of the error.
    #[sqlx(rename = "error_bytes", try_from = "LossyText")]
    pub error: String,
}

/// Returns the errors of blocked events, and then those of retrying ones, each with the commonest first.
///
/// # Errors
/// Returns the database error.
#[doc(hidden)]
pub async fn commonest_errors(conn: &mut PgConnection, schema: &SchemaName) -> Result<Vec<CommonError>, QueryError> {
    let query = statement::query(AssertSqlSafe(schema.sql(include_str!("sql/retries_errors.sql"))));
    Ok(session::fetch_all(conn, query.bind(COUNT_LIMIT.cast_signed())).await?)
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
) -> Result<Changed, QueryError> {
    let change = Change {
        action: "retries now",
        select_sql: include_str!("sql/retries_lock.sql"),
        change_sql: include_str!("sql/retries_now.sql"),
        extra_parameter: ExtraParameter::None,
        limit: MAX_CHANGED,
    };
    Ok(change.apply_and_signal(conn, schema, selector, operator, after).await?)
}
