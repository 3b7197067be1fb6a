//! Blocked events. A failed event holds up its aggregate until it is delivered or skipped. The relay keeps
//! retrying it, unless it crashes the relay.
//!
//! A running relay notices a retry or skip within its poll interval. It takes about a second instead if that interval
//! is longer than a second, or if many events are waiting.

use std::time::Duration;

use outbox_core::EventId;
use sqlx::{AssertSqlSafe, FromRow, PgConnection};

use crate::SchemaName;
use crate::admin::change::{Change, ExtraParameter};
use crate::admin::operator::{Changed, Operator, Selector};
use crate::admin::timestamp::{Micros, OptionalMicros};
use crate::db::error::QueryError;
use crate::db::{session, statement};

/// The maximum events changed per transaction, which keeps locks under a second.
pub const MAX_CHANGED: u32 = 10_000;

/// The maximum events that [`followers`] examines. No index finds an aggregate's events, so it scans the backlog.
#[doc(hidden)]
pub const MAX_SCANNED: u64 = 100_000;

/// A blocked event. On an ordered route, it is the first of its aggregate.
#[derive(Debug, Clone, PartialEq, Eq, FromRow)]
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
    #[sqlx(try_from = "i32")]
    pub attempts: u32,
    /// The number of relay crashes attributed to this event.
    #[sqlx(try_from = "i32")]
    pub crashes: u32,
    /// The kind of the last error.
    pub kind: String,
    /// The last error.
    pub error: String,
    /// How long the event has been blocked, by the database clock.
    #[sqlx(try_from = "Micros")]
    pub since: Duration,
    /// The time until the next attempt, or `None` if it waits for an operator.
    #[sqlx(try_from = "OptionalMicros")]
    pub due_in: Option<Duration>,
}

/// The later events in the aggregates of some blocked events.
#[doc(hidden)]
#[derive(Debug)]
pub struct Followers {
    /// One group for each blocked event and event type.
    pub groups: Vec<FollowerGroup>,
    /// Whether the scan has reached the end of the backlog. If not, the counts are lower bounds.
    pub is_complete: bool,
}

/// The later events of one type in a blocked event's aggregate.
#[doc(hidden)]
#[derive(Debug)]
pub struct FollowerGroup {
    /// The row id of the blocked event.
    pub blocked_id: i64,
    /// The type of the later events.
    pub event_type: String,
    /// Their number.
    pub events: u64,
}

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
) -> Result<Vec<Blocked>, QueryError> {
    Ok(selector.fetch_page(conn, schema, include_str!("sql/blocked_list.sql"), after, most).await?)
}

/// Counts the later events in the aggregates of the events with these row ids, in one scan from the first of them.
/// Call it inside a [`snapshot`](crate::events::snapshot), which keeps that scan on the index.
///
/// # Errors
/// Returns the database error.
#[doc(hidden)]
pub async fn followers(conn: &mut PgConnection, schema: &SchemaName, ids: &[i64]) -> Result<Followers, QueryError> {
    let mut followers = Followers { groups: Vec::new(), is_complete: true };
    let Some(&first) = ids.iter().min() else { return Ok(followers) };

    // The extra row shows whether the backlog goes on.
    let query = statement::query(AssertSqlSafe(schema.sql(include_str!("sql/blocked_followers.sql"))))
        .bind(ids)
        .bind(first)
        .bind(MAX_SCANNED.cast_signed() + 1);
    let rows: Vec<(Option<i64>, Option<String>, i64, i64)> = session::fetch_all(conn, query).await?;

    for (blocked_id, event_type, events, scanned) in rows {
        followers.is_complete = scanned.unsigned_abs() <= MAX_SCANNED;
        if let (Some(blocked_id), Some(event_type)) = (blocked_id, event_type) {
            followers.groups.push(FollowerGroup { blocked_id, event_type, events: events.unsigned_abs() });
        }
    }
    Ok(followers)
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
) -> Result<Changed, QueryError> {
    let change = change_of_blocked("blocked retry", include_str!("sql/blocked_retry.sql"));
    Ok(change.apply_and_signal(conn, schema, selector, operator, after).await?)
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
) -> Result<Changed, QueryError> {
    let change = change_of_blocked("blocked skip", include_str!("sql/blocked_skip.sql"));
    Ok(change.apply_and_signal(conn, schema, selector, operator, after).await?)
}

const fn change_of_blocked(action: &'static str, change_sql: &'static str) -> Change {
    Change {
        action,
        select_sql: include_str!("sql/blocked_lock.sql"),
        change_sql,
        extra_parameter: ExtraParameter::None,
        limit: MAX_CHANGED,
    }
}
