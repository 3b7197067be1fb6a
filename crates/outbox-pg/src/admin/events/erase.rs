//! Deletes events in every state.

use std::time::Duration;

use serde::Serialize;
use sqlx::postgres::PgArguments;
use sqlx::query::Query;
use sqlx::{AssertSqlSafe, Connection as _, Executor as _, PgConnection, Postgres, Row as _};
use uuid::Uuid;

use crate::SchemaName;
use crate::admin::operator::{self, Operator, Selector};
use crate::db::lock_wait::LockWait;
use crate::db::schema::filled;
use crate::db::session::Begin;
use crate::db::sqlstate;

/// Numbers of events, by the table that holds them.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub struct Copies {
    pub scheduled: u64,
    pub undelivered: u64,
    pub dead: u64,
    pub published: u64,
}

impl Copies {
    #[must_use]
    pub const fn total(self) -> u64 {
        self.scheduled + self.undelivered + self.dead + self.published
    }

    /// In the order in which relays move events, so that one that moves meanwhile is found in a later table.
    const fn by_table(&mut self) -> [(&'static str, &mut u64); 4] {
        [
            ("scheduled", &mut self.scheduled),
            ("events", &mut self.undelivered),
            ("dead_letters", &mut self.dead),
            ("history", &mut self.published),
        ]
    }
}

/// Deletes the events with the selector's IDs and aggregate, and adds them to `erased`. Each table has its own audited
/// transaction, with `limit` as the timeout of its scan.
///
/// # Errors
/// Returns the database error. It is safe to call again.
pub async fn erase(
    conn: &mut PgConnection,
    schema: &SchemaName,
    selector: &Selector,
    operator: &Operator,
    limit: Duration,
    erased: &mut Copies,
) -> sqlx::Result<()> {
    let mut attempts = 1;
    loop {
        match try_erase(conn, schema, selector, operator, limit, erased).await {
            Err(error) if attempts < operator::MAX_ATTEMPTS && sqlstate::DEADLOCK_OR_SERIALIZATION.matches(&error) => {
                attempts += 1;
            }
            result => return result,
        }
    }
}

async fn try_erase(
    conn: &mut PgConnection,
    schema: &SchemaName,
    selector: &Selector,
    operator: &Operator,
    limit: Duration,
    erased: &mut Copies,
) -> sqlx::Result<()> {
    let begin = || AssertSqlSafe(Begin::new(schema, LockWait::Unlimited).sql(limit));
    for (table, count) in erased.by_table() {
        let mut tx = conn.begin_with(begin()).await?;
        let deleted = tx.execute(statement(schema, "DELETE", table, selector)).await?.rows_affected();
        if deleted > 0 {
            operator::audit(&mut tx, schema, "events erase", selector, operator, deleted).await?;
        }
        tx.commit().await?;
        *count += deleted;
    }
    // Last, because an event without its retry row would be sent at once.
    let mut tx = conn.begin_with(begin()).await?;
    tx.execute(statement(schema, "DELETE", "retries", selector)).await?;
    tx.commit().await
}

/// Counts the events that [`erase`] would delete.
///
/// # Errors
/// Returns the database error.
pub async fn count_copies(
    conn: &mut PgConnection,
    schema: &SchemaName,
    selector: &Selector,
    limit: Duration,
) -> sqlx::Result<Copies> {
    let mut copies = Copies::default();
    let mut tx = operator::begin_looking(conn, limit).await?;
    for (table, count) in copies.by_table() {
        // tidy: this completes erase.sql
        let row = tx.fetch_one(statement(schema, "SELECT count(*)", table, selector)).await?;
        *count = row.try_get::<i64, _>(0)?.unsigned_abs();
    }
    tx.commit().await.map(|()| copies)
}

fn statement(
    schema: &SchemaName,
    action: &str,
    table: &str,
    selector: &Selector,
) -> Query<'static, Postgres, PgArguments> {
    let sql = filled(&schema.sql(include_str!("sql/erase.sql")), &[("{action}", action), ("{table}", table)]);
    let ids: Vec<Uuid> = selector.event_ids.iter().map(|id| id.as_uuid()).collect();
    sqlx::query(AssertSqlSafe(sql))
        .persistent(false)
        .bind(ids)
        .bind(&selector.aggregate_type)
        .bind(&selector.aggregate_id)
}
