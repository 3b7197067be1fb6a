//! Rows that somebody else has locked, perhaps in a transaction that he has forgotten: a statement that meets one is given up
//! soon, and made again over the others.

use std::collections::HashSet;

use sqlx::AssertSqlSafe;
use sqlx::error::DatabaseError;
use sqlx::postgres::PgConnection;
use uuid::Uuid;

/// How long a statement waits for each lock.
pub(crate) const PATIENCE: &str = include_str!("sql/lock_patience.sql");

/// Whether a lock was not to be had in time. It may have been one on a whole table.
pub(crate) fn is_locked(error: &sqlx::Error) -> bool {
    error.as_database_error().and_then(DatabaseError::code).as_deref() == Some("55P03")
}

/// Locks the retry rows of some events and the rows of some, until the transaction ends, but for what somebody else has
/// locked: the ids of that are returned. `sql` is `locked.sql`.
pub(crate) async fn lock_others(
    connection: &mut PgConnection,
    sql: &str,
    (retried, retried_event_ids): (Vec<i64>, Vec<Uuid>),
    (events, event_ids): (Vec<i64>, Vec<Uuid>),
) -> Result<HashSet<i64>, sqlx::Error> {
    let ids: Vec<i64> = sqlx::query_scalar(AssertSqlSafe(sql))
        .persistent(false)
        .bind(retried)
        .bind(retried_event_ids)
        .bind(events)
        .bind(event_ids)
        .fetch_all(connection)
        .await?;
    Ok(ids.into_iter().collect())
}
