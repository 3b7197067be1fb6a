//! Published events that are kept: an operator sends them again.
//!
//! The history has no index, since a row is written for each published event. So it is read once for many events, and each
//! is moved from where it was found.

use std::time::Duration;

use outbox_core::EventId;
use sqlx::{AssertSqlSafe, Executor as _, PgConnection};
use uuid::Uuid;

use crate::SchemaName;
use crate::admin::dead_letters::Redriven;
use crate::admin::operator::{self, Operator, Selector, fitting};

/// The most events that one transaction moves. Their bodies are moved with them, and may be large.
pub const MAX_CHANGED: usize = 1_000;

/// A published event, and where it is.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Published {
    /// Its place in the order when it was an event.
    pub id: i64,
    /// Its identity.
    pub event_id: EventId,
    /// Its place in its partition, as PostgreSQL writes it.
    place: String,
    /// Those of its body.
    bytes: i64,
}

/// Finds published events with ids above `after`, in their old order: `most` of them, and those that share the last one's
/// id. `since` and `before` are about when they were published. Reads all partitions of that time, for `limit` at most.
///
/// # Errors
/// What the database said. Drop the connection then.
pub async fn find(
    conn: &mut PgConnection,
    schema: &SchemaName,
    selector: &Selector,
    after: i64,
    most: u32,
    limit: Duration,
) -> Result<Vec<Published>, sqlx::Error> {
    let mut looking = operator::begin_looking(conn, limit).await?;
    looking.execute(sqlx::raw_sql(AssertSqlSafe(schema.sql(include_str!("sql/history_wait.sql"))))).await?;
    let sql = include_str!("sql/history_find.sql");
    let found = selector.page(&mut looking, schema, sql, after, most, Published::from_row).await?;
    looking.commit().await?;
    Ok(found)
}

impl Published {
    fn from_row((id, event_id, place, bytes): (i64, Uuid, String, i64)) -> Self {
        Self { id, event_id: EventId::from_uuid(event_id), place, bytes }
    }
}

/// Sends published events again, the first of those that were found, up to [`MAX_CHANGED`] and 16 MiB: they move back into
/// `events`, in their old order, behind what their aggregates have written since. Writes a row of `audit`, with the selector
/// that found them. Returns how many they were.
///
/// `None` when one of them is no longer where it was found: somebody has removed it, sent it again, or moved its partition's
/// rows. Nothing was changed then, so that those which are elsewhere can keep their order: find them anew.
///
/// # Errors
/// What the database said; then nothing was changed, unless the connection was lost.
pub async fn replay(
    conn: &mut PgConnection,
    schema: &SchemaName,
    selector: &Selector,
    operator: &Operator,
    redriven: Redriven,
    found: &[Published],
) -> Result<Option<usize>, sqlx::Error> {
    let fit = fitting(found.iter().take(MAX_CHANGED).map(|event| (event.id, event.bytes)));
    let found = found.iter().take(fit);
    let (ids, event_ids): (Vec<i64>, Vec<Uuid>) =
        found.clone().map(|event| (event.id, event.event_id.as_uuid())).unzip();
    let places: Vec<&str> = found.map(|event| event.place.as_str()).collect();
    let mut transaction = operator::begin(conn, schema).await?;
    let moving =
        sqlx::query_scalar(AssertSqlSafe(schema.sql(include_str!("sql/history_replay.sql")))).persistent(false);
    let moving = moving.bind(ids).bind(event_ids).bind(redriven == Redriven::NewId).bind(places);
    let moved: i64 = moving.fetch_one(&mut *transaction).await?;
    let moved = moved.unsigned_abs();
    if moved < fit as u64 {
        transaction.rollback().await?;
        return Ok(None);
    }
    if moved > 0 {
        operator::audit(&mut transaction, schema, "replay", selector, operator, moved).await?;
    }
    transaction.commit().await?;
    Ok(Some(fit))
}
