//! Dead letters: events that were given up. An operator looks at them, sends them again or discards them.

use std::time::{Duration, SystemTime};

use outbox_core::EventId;
use sqlx::postgres::PgRow;
use sqlx::{AssertSqlSafe, FromRow as _, PgConnection, Row as _};
use uuid::Uuid;

use crate::SchemaName;
use crate::admin::operator::{Change, Changed, Operator, Selector, system_time};
use crate::db::session;

/// The most events that one transaction changes. Bodies are moved with them, and may be large.
pub const MAX_CHANGED: u32 = 1_000;

/// A dead letter without its body.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeadLetter {
    /// Its place in the order when it was an event; pages are in this order.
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
    /// Name of the kind of error that ended it.
    pub kind: String,
    /// Why it was given up.
    pub reason: String,
    /// How long ago, by the database's clock.
    pub since: Duration,
}

/// What a dead letter would bring to a consumer.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Body {
    /// The event's own headers, as they are stored.
    pub headers: Option<String>,
    /// The payload, where it is JSON.
    pub payload: Option<String>,
    /// The payload, where it is not JSON.
    pub payload_bytes: Option<Vec<u8>>,
    /// The payload's content type, if it has its own.
    pub content_type: Option<String>,
    /// When the transaction that wrote it began.
    pub created_at: SystemTime,
}

/// The event id under which a dead letter goes again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Redriven {
    /// Its own: consumers that have seen it drop it, and so do NATS and SQS FIFO within their window for copies.
    SameId,
    /// A new one: it arrives in any case, also at a consumer that has seen it.
    NewId,
}

type LetterRow = (i64, Uuid, String, String, String, i32, String, String, i64);

/// Lists dead letters with ids above `after`, in order; from 0 for the first page. `most` of them, and those that share
/// the last one's id, which a restore can cause.
///
/// # Errors
/// What the database said.
pub async fn list(
    conn: &mut PgConnection,
    schema: &SchemaName,
    selector: &Selector,
    after: i64,
    most: u32,
) -> Result<Vec<DeadLetter>, sqlx::Error> {
    selector.page(conn, schema, include_str!("sql/dead_letters_list.sql"), after, most, DeadLetter::from_row).await
}

/// Everything about the dead letters with this event id: mostly one; more when an event was given up again.
///
/// # Errors
/// What the database said.
pub async fn show(
    conn: &mut PgConnection,
    schema: &SchemaName,
    event_id: EventId,
) -> Result<Vec<(DeadLetter, Body)>, sqlx::Error> {
    let sql = schema.sql(include_str!("sql/dead_letters_show.sql"));
    let asking = sqlx::query(AssertSqlSafe(sql)).persistent(false).bind(event_id.as_uuid());
    let mut looking = session::looking(conn).await?;
    let rows: Vec<PgRow> = asking.fetch_all(&mut *looking).await?;
    looking.commit().await?;
    rows.iter().map(|row| Ok((DeadLetter::from_row(LetterRow::from_row(row)?), Body::from_row(row)?))).collect()
}

/// How many bytes [`show`] would bring, headers and payloads: for who holds them in a memory that others need.
///
/// # Errors
/// What the database said.
pub async fn size(conn: &mut PgConnection, schema: &SchemaName, event_id: EventId) -> Result<u64, sqlx::Error> {
    let sql = schema.sql(include_str!("sql/dead_letters_size.sql"));
    let (bytes,): (i64,) = session::fetch_one(conn, sqlx::query(AssertSqlSafe(sql)).bind(event_id.as_uuid())).await?;
    Ok(bytes.unsigned_abs())
}

/// Sends dead letters with ids above `after` again, up to `most`, [`MAX_CHANGED`] and 16 MiB: they move back into `events`,
/// without attempts and in their old order, behind what their aggregates have written since. Writes a row of `audit`.
///
/// # Errors
/// What the database said; then nothing was changed, unless the connection was lost.
pub async fn redrive(
    conn: &mut PgConnection,
    schema: &SchemaName,
    selector: &Selector,
    operator: &Operator,
    redriven: Redriven,
    after: i64,
    most: u32,
) -> Result<Changed, sqlx::Error> {
    let change = Change {
        action: "dead-letters redrive",
        choose: include_str!("sql/dead_letters_lock.sql"),
        change: include_str!("sql/dead_letters_redrive.sql"),
        option: Some(redriven == Redriven::NewId),
        most: most.clamp(1, MAX_CHANGED),
    };
    change.make(conn, schema, selector, operator, after).await
}

/// Deletes dead letters with ids above `after` for good, up to [`MAX_CHANGED`]. Writes a row of `audit`.
///
/// # Errors
/// As [`redrive`].
pub async fn discard(
    conn: &mut PgConnection,
    schema: &SchemaName,
    selector: &Selector,
    operator: &Operator,
    after: i64,
) -> Result<Changed, sqlx::Error> {
    let change = Change {
        action: "dead-letters discard",
        choose: include_str!("sql/dead_letters_discard_lock.sql"),
        change: include_str!("sql/dead_letters_discard.sql"),
        option: None,
        most: MAX_CHANGED,
    };
    change.make(conn, schema, selector, operator, after).await
}

impl DeadLetter {
    fn from_row(row: LetterRow) -> Self {
        let (id, event_id, aggregate_type, aggregate_id, event_type, attempts, kind, reason, since) = row;
        Self {
            id,
            event_id: EventId::from_uuid(event_id),
            aggregate_type,
            aggregate_id,
            event_type,
            attempts: u32::try_from(attempts).unwrap_or(0),
            kind,
            reason,
            since: Duration::from_micros(u64::try_from(since).unwrap_or(0)),
        }
    }
}

impl Body {
    /// After the columns of a dead letter.
    fn from_row(row: &PgRow) -> Result<Self, sqlx::Error> {
        Ok(Self {
            headers: row.try_get(9)?,
            payload: row.try_get(10)?,
            payload_bytes: row.try_get(11)?,
            content_type: row.try_get(12)?,
            created_at: system_time(row.try_get(13)?),
        })
    }
}
