//! Finds out whether starting capture without a backfill would skip rows.

use sqlx::{AssertSqlSafe, PgConnection};

use super::config::CaptureConfig;
use super::error::{CaptureError, Result};
use crate::db::schema::{SchemaName, filled};
use crate::db::session::begin_query;
use crate::db::statement;

/// Fails if a captured table has rows. Capture needs no privilege to read its tables, so an unreadable one that has
/// been written to counts too.
pub(super) async fn require_none(conn: &mut PgConnection, schema: &SchemaName, config: &CaptureConfig) -> Result<()> {
    let names: Vec<&str> = config.tables.iter().map(|table| table.name.as_str()).collect();

    let mut transaction = begin_query(conn).await?;
    let query = statement::query_as(include_str!("sql/written_tables.sql")).bind(names);
    let written: Vec<(String, bool)> = query.fetch_all(&mut *transaction).await?;

    let mut findings = Vec::new();
    for table in &config.tables {
        match written.iter().find(|(name, _)| *name == table.name) {
            Some((name, true)) => {
                let quoted_name = table.quoted_name();
                let sql = filled(&schema.sql(include_str!("sql/has_rows.sql")), &[("{table}", quoted_name.as_str())]);
                let has_rows: bool = statement::query_scalar(AssertSqlSafe(sql)).fetch_one(&mut *transaction).await?;
                if has_rows {
                    findings.push(format!("{name} has rows"));
                }
            }
            Some((name, false)) => findings.push(format!("{name} may have rows")),
            None => {}
        }
    }
    transaction.commit().await?;

    if findings.is_empty() {
        return Ok(());
    }
    Err(CaptureError::refused(format!(
        "{}; pass --backfill --order-by COLUMN to publish them, --skip-existing to leave them out, or --after-slot \
         NAME to take over from a connector",
        findings.join(", and ")
    )))
}
