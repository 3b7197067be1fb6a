//! The order service as it would be written for Debezium: it inserts into its own table, which the relay captures.

use outbox_core::{Event, EventId};
use serde::Serialize;
use sqlx::PgConnection;

use crate::orders::OrderError;

/// Creates the table that Debezium's outbox event router expects by default.
///
/// # Errors
/// Returns the database error.
pub async fn create_table(conn: &mut PgConnection) -> Result<(), OrderError> {
    let sql = "CREATE TABLE outboxevent (
                   id uuid PRIMARY KEY DEFAULT gen_random_uuid(),
                   aggregatetype varchar(255) NOT NULL,
                   aggregateid varchar(255) NOT NULL,
                   type varchar(255) NOT NULL,
                   payload jsonb
               )";
    sqlx::query(sql).execute(conn).await?;
    Ok(())
}

/// Records an event in the transaction that is open on `conn`.
///
/// The event's row is deleted immediately: its insert remains in the write-ahead log.
///
/// # Errors
/// Returns the database error. Roll back the transaction afterwards.
pub async fn enqueue(conn: &mut PgConnection, event: &(impl Event + Serialize + Sync)) -> Result<EventId, OrderError> {
    let sql = "INSERT INTO outboxevent (aggregatetype, aggregateid, type, payload)
               VALUES ($1, $2, $3, $4::jsonb) RETURNING id";
    let id: EventId = sqlx::query_scalar(sql)
        .bind(event.aggregate_type())
        .bind(event.aggregate_id())
        .bind(event.event_type())
        .bind(serde_json::json!(event).to_string())
        .fetch_one(&mut *conn)
        .await?;

    sqlx::query("DELETE FROM outboxevent WHERE id = $1").bind(id).execute(conn).await?;
    Ok(id)
}
