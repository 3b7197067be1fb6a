//! Counts the events that a producer has written but not published, and that no consumer can therefore have received.

use std::time::{Duration, SystemTime};

use sqlx::postgres::PgRow;
use sqlx::{AssertSqlSafe, Executor as _, PgConnection, Row as _};

use super::publications::filter_arguments;
use crate::SchemaName;
use crate::admin::operator::{Selector, begin_read_only};
use crate::db::error::QueryError;
use crate::db::statement;

/// Counts the pending events and the dead letters that `selector` matches. It leaves out replayed events, which have
/// been published before.
///
/// The selector's time range applies to the two kinds differently:
///
/// - A pending event counts if it was written before the range's end, however long ago.
/// - A dead letter counts if it was written before the range's end, and failed after its start.
///
/// `written_before` takes the place of the range's end if it is earlier.
///
/// # Errors
/// Returns the database error.
pub async fn unpublished(
    conn: &mut PgConnection,
    schema: &SchemaName,
    selector: &Selector,
    written_before: SystemTime,
    statement_timeout: Duration,
) -> Result<Vec<Unpublished>, QueryError> {
    let mut selector = selector.clone();
    selector.before = match selector.before {
        Some(range_end) => Some(range_end.min(written_before)),
        None => Some(written_before),
    };

    let mut tx = begin_read_only(conn, statement_timeout).await?;
    let sql = AssertSqlSafe(Selector::sql(schema, include_str!("sql/verify_unpublished.sql")));
    let rows = tx.fetch_all(statement::query_with(sql, filter_arguments(&selector)?)).await?;
    tx.commit().await?;

    Ok(rows.iter().map(Unpublished::decode).collect::<sqlx::Result<_>>()?)
}

/// Events of one type that an outbox has not published.
#[derive(Debug)]
pub struct Unpublished {
    /// The kind of entity that they are about.
    pub aggregate_type: String,
    /// What happened.
    pub event_type: String,
    /// Whether they are dead letters. Otherwise they are pending.
    pub is_dead: bool,
    /// Their number.
    pub events: u64,
}

impl Unpublished {
    fn decode(row: &PgRow) -> sqlx::Result<Self> {
        // The types arrive as bytes, because an unpublished event in an SQL_ASCII database may have invalid UTF-8.
        Ok(Self {
            aggregate_type: String::from_utf8_lossy(row.try_get("aggregate_type")?).into_owned(),
            event_type: String::from_utf8_lossy(row.try_get("event_type")?).into_owned(),
            is_dead: row.try_get("is_dead")?,
            events: row.try_get::<i64, _>("events")?.unsigned_abs(),
        })
    }
}
