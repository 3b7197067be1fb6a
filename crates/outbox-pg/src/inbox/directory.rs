//! Finds the consumers of a database, whichever configuration or program runs them.

use sqlx::PgConnection;

use crate::SchemaName;
use crate::db::session;

/// Returns the schema of each consumer.
///
/// # Errors
/// Returns the database error.
pub async fn local_queues(conn: &mut PgConnection) -> sqlx::Result<Vec<SchemaName>> {
    Ok(schemas(session::fetch_all(conn, sqlx::query(include_str!("sql/directory_list.sql"))).await?))
}

fn schemas(rows: Vec<(String,)>) -> Vec<SchemaName> {
    rows.into_iter().filter_map(|(name,)| SchemaName::new(name).ok()).collect()
}
