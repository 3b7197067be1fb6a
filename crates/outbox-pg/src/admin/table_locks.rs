//! Finds the table locks that stop a relay, such as that of `CREATE INDEX`. The relay itself sees only a timeout.

use std::time::Duration;

use sqlx::{FromRow, PgConnection};

use crate::SchemaName;
use crate::db::error::QueryError;
use crate::db::{session, statement};

/// Migrations and the history's maintenance lock a table for less than this.
const TOLERATED: Duration = Duration::from_secs(5);

/// Describes each lock on the outbox's tables that lasts. Needs no privileges, and waits only if there is a lock.
///
/// # Errors
/// Returns the database error.
pub async fn lasting_locks(conn: &mut PgConnection, schema: &SchemaName) -> Result<Vec<String>, QueryError> {
    // PostgreSQL hides the age of another role's transaction, so look twice.
    let earlier = read(conn, schema).await?;
    if earlier.is_empty() {
        return Ok(Vec::new());
    }
    tokio::time::sleep(TOLERATED).await;

    let locks = read(conn, schema).await?;
    Ok(locks.iter().filter(|lock| earlier.contains(lock)).map(|lock| lock.describe(schema)).collect())
}

async fn read(conn: &mut PgConnection, schema: &SchemaName) -> sqlx::Result<Vec<TableLock>> {
    let query = statement::query(include_str!("sql/table_locks.sql")).bind(schema.as_str());
    session::fetch_all(conn, query).await
}

#[derive(PartialEq, Eq, FromRow)]
struct TableLock {
    table: String,
    transaction: String,
    /// `None` for a prepared transaction.
    pid: Option<i32>,
}

impl TableLock {
    fn describe(&self, schema: &SchemaName) -> String {
        let holder = self.pid.map_or_else(|| "a prepared transaction".to_owned(), |pid| format!("process {pid}"));
        format!(
            "{holder} locks the table {}.{}, which can stop delivery; wait for its transaction, or end it",
            schema.quoted(),
            self.table
        )
    }
}
