//! The lock on a consumer's tables.

use sqlx::{Executor as _, PgConnection, PgTransaction};

use crate::SchemaName;
use crate::db::{session, statement};

/// Begins a durable transaction that excludes the other replicas' changes to the local queue in `schema`.
pub(super) async fn begin_locked<'a>(
    conn: &'a mut PgConnection,
    schema: &SchemaName,
) -> sqlx::Result<PgTransaction<'a>> {
    let mut tx = session::begin_query(conn).await?;
    tx.execute(statement::query(include_str!("sql/queue_lock.sql")).bind(schema.as_str())).await?;
    Ok(tx)
}
