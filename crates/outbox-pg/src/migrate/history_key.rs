//! Builds the indexes for the history's primary keys without blocking relays, before the migrations that add the keys.
//!
//! `CREATE INDEX CONCURRENTLY` cannot run in the migrations' transaction. The indexes are harmless on their own. No
//! lock serializes concurrent runs here, because the build would wait for the transaction that holds it.

use std::time::Duration;

use sqlx::{AssertSqlSafe, Connection as _, FromRow, PgConnection};

use super::error::MigrateError;
use crate::SchemaName;
use crate::db::sqlstate::CONCURRENT_DDL;
use crate::db::{session, statement};

/// The migration that gives each partition its own key.
const VERSION: i64 = 20_270_110_000_001;

/// How often to check whether another session has finished an index.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How many statements may fail because another run issued the same one at the same time.
const MAX_CONFLICTS: u32 = 10;

/// Indexes each large partition. Does nothing if the partitions have their own keys, or the history does not exist.
pub(super) async fn build_indexes(conn: &mut PgConnection, schema: &SchemaName) -> Result<(), MigrateError> {
    if conn.is_in_transaction() {
        return Err(MigrateError::InTransaction);
    }

    let mut conflicts = 0;
    while let Some(NextStep { statement, is_being_built }) = next_step(conn, schema).await? {
        if is_being_built {
            tokio::time::sleep(POLL_INTERVAL).await;
            continue;
        }

        tracing::info!(statement, "indexing the history; this waits for open transactions");
        match sqlx::raw_sql(AssertSqlSafe(statement)).execute(&mut *conn).await {
            Ok(_) => {}
            Err(error) if CONCURRENT_DDL.matches(&error) && conflicts < MAX_CONFLICTS => {
                conflicts += 1;
                tokio::time::sleep(POLL_INTERVAL.mul_f64(1.0 + fastrand::f64())).await;
            }
            Err(source) => return Err(MigrateError::Step { version: VERSION, source }),
        }
    }
    Ok(())
}

/// Returns `None` once every large partition has its indexes.
async fn next_step(conn: &mut PgConnection, schema: &SchemaName) -> sqlx::Result<Option<NextStep>> {
    let query = statement::query(include_str!("sql/history_key_next.sql")).bind(schema.as_str());
    Ok(session::fetch_all(conn, query).await?.pop())
}

/// The next step towards a valid index on one partition.
#[derive(FromRow)]
struct NextStep {
    /// Builds the index, or drops an invalid one that an interrupted build has left.
    statement: String,
    /// Another session is already building an index on the partition.
    is_being_built: bool,
}
