//! Replays published events from the history.
//!
//! The history has only its primary key, to keep writes cheap. [`find`] scans it once and [`replay`] moves rows by
//! their location.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use outbox_core::EventId;
use sqlx::{AssertSqlSafe, Executor as _, FromRow, PgConnection};

use crate::SchemaName;
use crate::admin::change::batch_len;
use crate::admin::dead_letters::Redriven;
use crate::admin::operator::{self, Operator, Selector};
use crate::db::error::QueryError;
use crate::db::schema::filled;
use crate::db::statement;

/// The maximum events moved per transaction.
pub const MAX_CHANGED: usize = 1_000;

/// A published event and its location in the history.
#[derive(Debug, Clone, PartialEq, Eq, FromRow)]
#[non_exhaustive]
pub struct Published {
    /// The row id under which the event was first delivered. Replays follow this order.
    #[sqlx(rename = "first_id")]
    pub id: i64,
    /// The event id.
    pub event_id: EventId,
    /// The row's current id, which is higher if the event has been replayed.
    #[sqlx(rename = "id")]
    row_id: i64,
    /// The row's physical location within its history partition.
    ctid: String,
    /// The stored size of the headers and payload.
    bytes: i64,
}

/// Finds up to `most` published events with ids above `after`, plus any that share the last id, in id order. `since`
/// and `before` select by publication time. Scans all partitions in that range, with `limit` as the timeout.
///
/// # Errors
/// Returns the database error. Drop the connection afterwards.
pub async fn find(
    conn: &mut PgConnection,
    schema: &SchemaName,
    selector: &Selector,
    after: i64,
    most: u32,
    limit: Duration,
) -> Result<Vec<Published>, QueryError> {
    let mut tx = operator::begin_read_only(conn, limit).await?;

    // Wait for any transaction that is moving rows into a new partition. The scan would otherwise miss those rows.
    tx.execute(sqlx::raw_sql(AssertSqlSafe(schema.sql(include_str!("sql/history_wait.sql"))))).await?;

    let found = selector.fetch_page(&mut tx, schema, include_str!("sql/history_find.sql"), after, most).await?;

    tx.commit().await?;
    Ok(found)
}

/// Moves a prefix of `found`, up to [`MAX_CHANGED`] events and 16 MiB, back to the end of `events` in their original
/// order. Writes an audit record with `selector` and returns the number moved.
///
/// Returns `None` and changes nothing if any row was moved or deleted since [`find`]. Call `find` again.
///
/// # Errors
/// Returns the database error. Nothing was changed, unless the connection was lost during commit.
pub async fn replay(
    conn: &mut PgConnection,
    schema: &SchemaName,
    selector: &Selector,
    operator: &Operator,
    redriven: Redriven,
    found: &[Published],
) -> Result<Option<usize>, QueryError> {
    let sql = schema.sql(include_str!("sql/history_replay.sql"));
    let resend = Resend { action: "replay", sql, new_ids: Some(redriven == Redriven::NewId) };
    Ok(resend.apply(conn, schema, selector, operator, found).await?)
}

/// Like [`replay`], but puts the events ahead of those that have arrived since. No relay of the outbox may be running,
/// because it would have read past their row IDs.
///
/// # Errors
/// As for [`replay`].
#[doc(hidden)]
pub async fn repair(
    conn: &mut PgConnection,
    schema: &SchemaName,
    selector: &Selector,
    operator: &Operator,
    found: &[Published],
) -> Result<Option<usize>, QueryError> {
    let sql = schema.sql(include_str!("sql/history_repair.sql"));
    let resend = Resend { action: "replay --repair", sql, new_ids: None };
    Ok(resend.apply(conn, schema, selector, operator, found).await?)
}

/// An earlier [`repair`].
#[doc(hidden)]
#[derive(Debug, Clone, Copy)]
pub struct PastRepair {
    /// When it last moved events.
    pub at: SystemTime,
    /// Whether the consumer has handled any event since.
    pub has_consumer_run: bool,
}

/// Returns the latest repair in the audit log. `limit` is the timeout.
///
/// # Errors
/// Returns the database error.
#[doc(hidden)]
pub async fn last_repair(
    conn: &mut PgConnection,
    schema: &SchemaName,
    limit: Duration,
) -> Result<Option<PastRepair>, QueryError> {
    let mut tx = operator::begin_read_only(conn, limit).await?;
    let sql = AssertSqlSafe(schema.sql(include_str!("sql/history_last_repair.sql")));
    let row: Option<(i64, bool)> = statement::query_as(sql).fetch_optional(&mut *tx).await?;
    tx.commit().await?;

    Ok(row.map(|(micros, has_consumer_run)| PastRepair { at: operator::system_time(micros), has_consumer_run }))
}

/// Like [`replay`], but copies the events into a destination's queue, ahead of its live events. The history keeps them,
/// and an event that the destination's queue already has from an earlier call is not copied again.
///
/// # Errors
/// As for [`replay`].
#[doc(hidden)]
pub async fn backfill(
    conn: &mut PgConnection,
    schema: &SchemaName,
    selector: &Selector,
    operator: &Operator,
    queue: &SchemaName,
    found: &[Published],
) -> Result<Option<usize>, QueryError> {
    let sql = filled(&schema.sql(include_str!("sql/history_backfill.sql")), &[("{queue}", queue.quoted())]);
    let resend = Resend { action: "replay --into", sql: sql.into(), new_ids: None };
    Ok(resend.apply(conn, schema, selector, operator, found).await?)
}

/// The statement of a replay, a repair or a backfill. It sends rows from [`find`] again, and returns how many were still there.
struct Resend {
    /// The action recorded in `audit`.
    action: &'static str,
    sql: Arc<str>,
    /// The parameter $5: whether the events get new ids. `None` if the statement has no such parameter.
    new_ids: Option<bool>,
}

impl Resend {
    /// Sends as many of the first `found` events as fit in one transaction, and returns their number. Returns `None`
    /// and sends nothing if any of them is gone.
    async fn apply(
        self,
        conn: &mut PgConnection,
        schema: &SchemaName,
        selector: &Selector,
        operator: &Operator,
        found: &[Published],
    ) -> Result<Option<usize>, sqlx::Error> {
        let len = batch_len(found.iter().take(MAX_CHANGED).map(|event| (event.id, event.bytes)));
        let batch = &found[..len];

        let mut transaction = operator::begin(conn, schema).await?;
        let moved = self.execute(&mut transaction, batch).await?;
        if moved < len as u64 {
            // Some rows have been moved or deleted since they were found. Sending the others now could put them ahead
            // of a moved row that precedes them, so the caller must search again.
            transaction.rollback().await?;
            return Ok(None);
        }

        if moved > 0 {
            operator::audit(&mut transaction, schema, self.action, selector, operator, moved).await?;
        }
        transaction.commit().await?;
        Ok(Some(len))
    }

    /// Runs the statement, and returns how many rows of the batch it has found.
    async fn execute(&self, transaction: &mut PgConnection, batch: &[Published]) -> Result<u64, sqlx::Error> {
        // The statement locates each row by its `ctid`. It also compares both ids, because a `ctid` can be reused.
        let row_ids: Vec<i64> = batch.iter().map(|event| event.row_id).collect();
        let event_ids: Vec<EventId> = batch.iter().map(|event| event.event_id).collect();
        let ctids: Vec<&str> = batch.iter().map(|event| event.ctid.as_str()).collect();
        let first_ids: Vec<i64> = batch.iter().map(|event| event.id).collect();

        let mut query = statement::query_scalar(AssertSqlSafe(Arc::clone(&self.sql)))
            .bind(row_ids)
            .bind(event_ids)
            .bind(ctids)
            .bind(first_ids);
        if let Some(new_ids) = self.new_ids {
            query = query.bind(new_ids);
        }

        let moved: i64 = query.fetch_one(transaction).await?;
        Ok(moved.unsigned_abs())
    }
}
