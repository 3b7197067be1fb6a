//! Lists, redrives (requeues) and discards dead letters: failed events that are no longer retried.

use std::collections::HashMap;
use std::time::{Duration, SystemTime};

use futures_util::TryStreamExt as _;
use outbox_core::EventId;
use sqlx::postgres::PgArguments;
use sqlx::query::Query;
use sqlx::{Arguments as _, AssertSqlSafe, FromRow, PgConnection, Postgres, Row as _};

use crate::SchemaName;
use crate::admin::change::{Change, ExtraParameter};
use crate::admin::error_pattern;
use crate::admin::operator::{Changed, Operator, Selector};
use crate::admin::status::Count;
use crate::admin::timestamp::Micros;
use crate::db::error::QueryError;
use crate::db::{session, statement};

/// The maximum events changed per transaction.
pub const MAX_CHANGED: u32 = 1_000;

/// The maximum number of dead letters that [`reasons`] counts.
pub const MAX_GROUPED: u32 = 200_000;

/// The maximum number of groups that [`patterns`] holds in memory. Further errors count only towards the total.
const MAX_PATTERNS: usize = 10_000;

/// Locks dead letters and returns their sizes. It supports every filter, and reads payloads and error texts.
const LOCK_SQL: &str = include_str!("sql/dead_letters_lock.sql");

/// Locks dead letters without reading payloads or error texts. It supports only the filters that
/// [`suits_discard_lock`] accepts.
const DISCARD_LOCK_SQL: &str = include_str!("sql/dead_letters_discard_lock.sql");

/// A reason why events were dead-lettered: one error, and the number of dead letters that have it.
#[derive(Debug, Clone, PartialEq, Eq, FromRow)]
#[non_exhaustive]
pub struct Reason {
    /// The kind of error.
    #[sqlx(rename = "reason_kind")]
    pub kind: String,
    /// The error text.
    #[sqlx(rename = "reason")]
    pub error: String,
    /// The number of dead letters with this error.
    #[sqlx(try_from = "i64")]
    pub events: u64,
    /// When the latest of them was dead-lettered.
    #[sqlx(try_from = "Micros")]
    pub last_at: SystemTime,
}

/// A dead letter without its body.
#[derive(Debug, Clone, PartialEq, Eq, FromRow)]
#[non_exhaustive]
pub struct DeadLetter {
    /// The row id that the event had in `events`. Listings are sorted and paginated by it.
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
    /// The kind of the final error.
    #[sqlx(rename = "reason_kind")]
    pub kind: String,
    /// The text of the final error, by which [`reasons`] groups dead letters.
    pub reason: String,
    /// The time since it was dead-lettered, by the database clock.
    #[sqlx(try_from = "Micros")]
    pub since: Duration,
}

/// The headers and payload of a dead letter.
#[derive(Debug, Clone, PartialEq, Eq, FromRow)]
#[non_exhaustive]
pub struct Body {
    /// The event's headers, as stored.
    pub headers: Option<String>,
    /// The payload, if it is JSON.
    pub payload: Option<String>,
    /// The payload, if it is binary.
    pub payload_bytes: Option<Vec<u8>>,
    /// The payload's content type, if the producer set one.
    pub content_type: Option<String>,
    /// When the producer's transaction began.
    #[sqlx(rename = "created", try_from = "Micros")]
    pub created_at: SystemTime,
}

/// The policy for the event id of a redriven or replayed event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Redriven {
    /// Keeps the id. Consumers that have already seen it drop the event.
    SameId,
    /// Assigns a new id, which bypasses the consumers' deduplication.
    NewId,
}

/// Lists dead letters with ids above `after` (0 for the first page). Returns up to `limit`, plus any that share the
/// last id, which can happen after a restore.
///
/// # Errors
/// Returns the database error.
pub async fn list(
    conn: &mut PgConnection,
    schema: &SchemaName,
    selector: &Selector,
    after: i64,
    limit: u32,
) -> Result<Vec<DeadLetter>, QueryError> {
    Ok(selector.fetch_page(conn, schema, include_str!("sql/dead_letters_list.sql"), after, limit).await?)
}

/// Groups up to [`MAX_GROUPED`] dead letters by error. Returns the `limit` largest groups and the total of all groups.
///
/// # Errors
/// Returns the database error.
pub async fn reasons(
    conn: &mut PgConnection,
    schema: &SchemaName,
    selector: &Selector,
    limit: u32,
) -> Result<(Vec<Reason>, Count), QueryError> {
    let query = grouping_query(schema, include_str!("sql/dead_letters_reasons.sql"), selector, limit.max(1))?;
    let rows = session::fetch_rows(conn, query).await?;

    let groups = rows.iter().map(Reason::from_row).collect::<Result<_, _>>()?;
    let total = match rows.first() {
        Some(row) => row.try_get::<i64, _>("total")?.unsigned_abs(),
        None => 0,
    };
    Ok((groups, capped_total(total)))
}

/// Like [`reasons`], but groups errors that differ only in words with digits, such as sizes and request IDs. In
/// [`Reason::error`], `*` replaces those words; select a group with [`Selector::error_pattern`].
///
/// # Errors
/// Returns the database error.
pub async fn patterns(
    conn: &mut PgConnection,
    schema: &SchemaName,
    selector: &Selector,
    limit: u32,
) -> Result<(Vec<Reason>, Count), QueryError> {
    // Fetch the group of every distinct error, because the largest patterns are known only after merging them. They are
    // merged as a stream, because there can be very many.
    let query = grouping_query(schema, include_str!("sql/dead_letters_errors.sql"), selector, MAX_GROUPED)?;

    let mut patterns = Patterns::default();
    let mut tx = session::begin_query(conn).await?;
    let mut rows = query.fetch(&mut *tx);
    while let Some(row) = rows.try_next().await? {
        patterns.add(Reason::from_row(&row)?);
    }
    drop(rows);
    tx.commit().await?;

    let total = capped_total(patterns.total);
    Ok((patterns.largest(limit.max(1) as usize), total))
}

/// Prepares a statement that groups up to [`MAX_GROUPED`] of the selected dead letters.
fn grouping_query<'q>(
    schema: &SchemaName,
    template: &str,
    selector: &Selector,
    max_groups: u32,
) -> Result<Query<'q, Postgres, PgArguments>, sqlx::Error> {
    let mut arguments = PgArguments::default();
    arguments.add(i64::from(MAX_GROUPED)).map_err(sqlx::Error::Encode)?;
    arguments.add(i64::from(max_groups)).map_err(sqlx::Error::Encode)?;
    selector.bind_conditions(&mut arguments).map_err(sqlx::Error::Encode)?;

    Ok(statement::query_with(AssertSqlSafe(Selector::sql(schema, template)), arguments))
}

/// Returns the dead letters with this event id and their bodies. An event can be dead-lettered more than once.
///
/// # Errors
/// Returns the database error.
pub async fn show(
    conn: &mut PgConnection,
    schema: &SchemaName,
    event_id: EventId,
) -> Result<Vec<(DeadLetter, Body)>, QueryError> {
    let sql = schema.sql(include_str!("sql/dead_letters_show.sql"));
    let query = statement::query(AssertSqlSafe(sql)).bind(event_id);
    let rows = session::fetch_rows(conn, query).await?;
    Ok(rows.iter().map(|row| Ok((DeadLetter::from_row(row)?, Body::from_row(row)?))).collect::<sqlx::Result<_>>()?)
}

/// Returns the size in bytes of the headers and payloads that [`show`] would load.
///
/// # Errors
/// Returns the database error.
pub async fn size(conn: &mut PgConnection, schema: &SchemaName, event_id: EventId) -> Result<u64, QueryError> {
    let sql = schema.sql(include_str!("sql/dead_letters_size.sql"));
    let query = statement::query(AssertSqlSafe(sql)).bind(event_id);
    let (bytes,): (i64,) = session::fetch_one(conn, query).await?;
    Ok(bytes.unsigned_abs())
}

/// Moves dead letters with ids above `after` back to the end of `events`, keeping their relative order and resetting
/// attempts. Writes an audit record.
///
/// One call stops at `limit` events, [`MAX_CHANGED`] events or 16 MiB of headers and payloads, whichever comes first.
///
/// # Errors
/// Returns the database error. Nothing was changed, unless the connection was lost during commit.
pub async fn redrive(
    conn: &mut PgConnection,
    schema: &SchemaName,
    selector: &Selector,
    operator: &Operator,
    id_policy: Redriven,
    after: i64,
    limit: u32,
) -> Result<Changed, QueryError> {
    let change = Change {
        action: "dead-letters redrive",
        select_sql: LOCK_SQL,
        change_sql: include_str!("sql/dead_letters_redrive.sql"),
        extra_parameter: ExtraParameter::AssignsNewIds(id_policy == Redriven::NewId),
        limit: limit.clamp(1, MAX_CHANGED),
    };
    Ok(change.apply(conn, schema, selector, operator, after).await?)
}

/// Permanently deletes up to [`MAX_CHANGED`] dead letters with ids above `after`. Writes an audit record.
///
/// # Errors
/// See [`redrive`].
pub async fn discard(
    conn: &mut PgConnection,
    schema: &SchemaName,
    selector: &Selector,
    operator: &Operator,
    after: i64,
) -> Result<Changed, QueryError> {
    // Relays call this function to expire old dead letters, and their role is not allowed to read payloads or error
    // texts. So avoid `LOCK_SQL` unless the selector needs it.
    let select_sql = if suits_discard_lock(selector) { DISCARD_LOCK_SQL } else { LOCK_SQL };

    let change = Change {
        action: "dead-letters discard",
        select_sql,
        change_sql: include_str!("sql/dead_letters_discard.sql"),
        extra_parameter: ExtraParameter::None,
        limit: MAX_CHANGED,
    };
    Ok(change.apply(conn, schema, selector, operator, after).await?)
}

/// Whether the selector sets none of the filters that [`DISCARD_LOCK_SQL`] ignores.
const fn suits_discard_lock(selector: &Selector) -> bool {
    selector.error.is_none()
        && selector.error_pattern.is_none()
        && selector.event_id_suffix.is_none()
        && selector.route.is_none()
}

/// Merges the errors that have the same kind and pattern.
#[derive(Default)]
struct Patterns {
    /// Keyed by kind and pattern, with at most [`MAX_PATTERNS`] entries.
    groups: HashMap<(String, String), PatternGroup>,
    /// All dead letters, including those for whose group there was no room.
    total: u64,
}

struct PatternGroup {
    events: u64,
    last_at: SystemTime,
}

impl Patterns {
    /// Merges a group of dead letters with exactly the same error into the group of its pattern.
    fn add(&mut self, exact: Reason) {
        self.total += exact.events;

        let key = (exact.kind, error_pattern::of(&exact.error));
        if let Some(group) = self.groups.get_mut(&key) {
            group.events += exact.events;
            group.last_at = group.last_at.max(exact.last_at);
        } else if self.groups.len() < MAX_PATTERNS {
            self.groups.insert(key, PatternGroup { events: exact.events, last_at: exact.last_at });
        }
    }

    /// Returns up to `limit` groups, the largest first.
    fn largest(self, limit: usize) -> Vec<Reason> {
        let mut largest = Vec::new();
        for ((kind, pattern), group) in self.groups {
            largest.push(Reason { kind, error: pattern, events: group.events, last_at: group.last_at });
        }

        largest.sort_by(|a, b| b.events.cmp(&a.events).then(a.kind.cmp(&b.kind)).then(a.error.cmp(&b.error)));
        largest.truncate(limit);
        largest
    }
}

/// A total that has reached [`MAX_GROUPED`] is only a lower bound.
fn capped_total(rows: u64) -> Count {
    Count { rows, exact: rows < u64::from(MAX_GROUPED) }
}
