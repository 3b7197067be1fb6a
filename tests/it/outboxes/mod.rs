//! Many outboxes in one process.

mod binary;
mod chaos;
mod isolation;
mod library;
mod sharing;

use outbox_core::EventId;
use outbox_pg::{SchemaName, migrate};
use sqlx::{AssertSqlSafe, PgConnection};
use uuid::Uuid;

async fn create_outbox(conn: &mut PgConnection, schema: &str) {
    migrate::up(conn, &SchemaName::new(schema).unwrap()).await.unwrap();
}

/// Inserts an event whose producer claims that it comes from another outbox.
async fn enqueue(conn: &mut PgConnection, schema: &str, aggregate: &str) -> sqlx::Result<EventId> {
    let sql = format!(r#"SELECT {schema}.enqueue('order', $1, 'changed', '{{}}', '{{"Outbox-Name": "forged"}}')"#);
    let id: Uuid = sqlx::query_scalar(AssertSqlSafe(sql)).persistent(false).bind(aggregate).fetch_one(conn).await?;
    Ok(id.into())
}
