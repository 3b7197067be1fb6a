//! Finds the consumers of a database, whichever configuration or program runs them.

use sqlx::postgres::PgArguments;
use sqlx::query::Query;
use sqlx::{AssertSqlSafe, PgConnection, Postgres};

use super::Inbox;
use crate::SchemaName;
use crate::admin::status::COUNT_LIMIT;
use crate::db::schema::filled;
use crate::db::{session, statement};

/// Returns the schema of each consumer.
///
/// # Errors
/// Returns the database error.
pub async fn local_queues(conn: &mut PgConnection) -> sqlx::Result<Vec<SchemaName>> {
    fetch_schemas(conn, statement::query(include_str!("sql/directory_list.sql"))).await
}

/// Returns the consumers that are not known to be running.
///
/// # Errors
/// Returns the database error.
pub async fn unclaimed(conn: &mut PgConnection, inbox: &Inbox) -> sqlx::Result<Vec<SchemaName>> {
    let list = inbox.schema.sql(include_str!("sql/directory_list.sql"));
    let sql = filled(&inbox.schema.sql(include_str!("sql/directory_unclaimed.sql")), &[("{list}", &list)]);
    fetch_schemas(conn, statement::query(AssertSqlSafe(sql))).await
}

/// Counts the events of a consumer that no relay serves, up to [`COUNT_LIMIT`].
///
/// # Errors
/// Returns the database error.
pub async fn stranded_events(conn: &mut PgConnection, queue: &SchemaName) -> sqlx::Result<u64> {
    count(conn, queue, include_str!("sql/directory_stranded.sql")).await
}

/// Counts the events of a queue, up to [`COUNT_LIMIT`].
///
/// # Errors
/// Returns the database error.
pub async fn queued_events(conn: &mut PgConnection, queue: &SchemaName) -> sqlx::Result<u64> {
    count(conn, queue, include_str!("sql/directory_queued.sql")).await
}

async fn count(conn: &mut PgConnection, queue: &SchemaName, sql: &'static str) -> sqlx::Result<u64> {
    let query = statement::query(AssertSqlSafe(queue.sql(sql))).bind(COUNT_LIMIT.cast_signed());
    let (count,): (i64,) = session::fetch_one(conn, query).await?;
    Ok(count.unsigned_abs())
}

/// Runs a query that returns schema names, and skips the invalid ones.
async fn fetch_schemas(
    conn: &mut PgConnection,
    query: Query<'_, Postgres, PgArguments>,
) -> sqlx::Result<Vec<SchemaName>> {
    let rows: Vec<(String,)> = session::fetch_all(conn, query).await?;
    Ok(rows.into_iter().filter_map(|(name,)| SchemaName::new(name).ok()).collect())
}
