//! Handles rows locked by other sessions: a statement times out quickly and is repeated without them.

use std::collections::HashSet;

use sqlx::AssertSqlSafe;
use sqlx::postgres::PgConnection;

use crate::db::statement;
use crate::store::id_arrays::IdArrays;

/// Sets a short `lock_timeout`, so that a settle or write-back soon fails on a locked row and can retry without it.
pub(crate) const SET_SHORT_LOCK_TIMEOUT: &str = include_str!("sql/lock_timeout.sql");

/// The rows that a transaction is going to change, by table.
pub(super) struct RowsToLock {
    pub(super) retries: IdArrays,
    pub(super) events: IdArrays,
}

/// Locks as many of the rows as it can without waiting. Returns the IDs of the rest, which other sessions have
/// locked. `sql` is `locked.sql`.
pub(super) async fn try_lock_rows(
    connection: &mut PgConnection,
    sql: &str,
    rows: RowsToLock,
) -> Result<HashSet<i64>, sqlx::Error> {
    let ids: Vec<i64> = statement::query_scalar(AssertSqlSafe(sql))
        .bind(rows.retries.ids)
        .bind(rows.retries.event_ids)
        .bind(rows.events.ids)
        .bind(rows.events.event_ids)
        .fetch_all(connection)
        .await?;

    Ok(ids.into_iter().collect())
}
