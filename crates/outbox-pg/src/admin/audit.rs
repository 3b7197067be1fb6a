//! The log of operator changes.

use std::time::SystemTime;

use sqlx::{AssertSqlSafe, FromRow, PgConnection};

use crate::SchemaName;
use crate::admin::timestamp::{Micros, micros};
use crate::db::error::QueryError;
use crate::db::{session, statement};

/// One committed change.
#[derive(Debug, Clone, PartialEq, Eq, FromRow)]
#[non_exhaustive]
pub struct Entry {
    /// The entry's position in the log.
    pub id: i64,
    /// When the transaction that made the change began.
    #[sqlx(try_from = "Micros")]
    pub done_at: SystemTime,
    /// The database user that made the change.
    #[sqlx(rename = "who")]
    pub login: String,
    /// The operator's name, as supplied by the client. It is not verified.
    #[sqlx(rename = "os_user")]
    pub actor: Option<String>,
    /// The command, such as `dead-letters redrive`.
    pub action: String,
    /// The filter that selected what to change, as JSON.
    pub filter: Option<String>,
    /// The number of events or routes changed.
    #[sqlx(try_from = "i64")]
    pub affected: u64,
    /// The operator's reason.
    pub reason: Option<String>,
}

/// Lists up to `limit` entries with ids below `before`, newest first.
///
/// # Errors
/// Returns the database error.
pub async fn list(
    conn: &mut PgConnection,
    schema: &SchemaName,
    before: Option<i64>,
    limit: u32,
) -> Result<Vec<Entry>, QueryError> {
    let query = statement::query(AssertSqlSafe(schema.sql(include_str!("sql/audit_list.sql"))))
        .bind(before.unwrap_or(i64::MAX))
        .bind(i64::from(limit));
    Ok(session::fetch_all(conn, query).await?)
}

/// Lists the erasures from `since` on, oldest first, with one entry for all the transactions of each.
///
/// # Errors
/// Returns the database error.
#[doc(hidden)]
pub async fn erasures_since(
    conn: &mut PgConnection,
    schema: &SchemaName,
    since: SystemTime,
) -> Result<Vec<Entry>, QueryError> {
    let query = statement::query(AssertSqlSafe(schema.sql(include_str!("sql/audit_erasures.sql")))).bind(micros(since));
    Ok(session::fetch_all(conn, query).await?)
}
