//! Counts the events that a producer has written but not published, and that no consumer can therefore have received.

use std::time::{Duration, SystemTime};

use sqlx::{AssertSqlSafe, FromRow, PgConnection};

use super::publications::filter_arguments;
use crate::SchemaName;
use crate::admin::operator::{Selector, begin_read_only};
use crate::db::error::QueryError;
use crate::db::lossy_text::LossyText;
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
    let groups = statement::query_as_with(sql, filter_arguments(&selector)?).fetch_all(&mut *tx).await?;
    tx.commit().await?;

    Ok(groups)
}

/// Events of one type that an outbox has not published.
#[derive(Debug, FromRow)]
pub struct Unpublished {
    /// The kind of entity that they are about.
    #[sqlx(try_from = "LossyText")]
    pub aggregate_type: String,
    /// What happened.
    #[sqlx(try_from = "LossyText")]
    pub event_type: String,
    /// Whether they are dead letters. Otherwise they are pending.
    pub is_dead: bool,
    /// Their number.
    #[sqlx(try_from = "i64")]
    pub events: u64,
}
