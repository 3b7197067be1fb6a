//! Checks server settings, privileges and the publication against the capture configuration.

use sqlx::PgConnection;

use super::config::CaptureConfig;
use super::error::{CALL_TIMEOUT, CaptureError, Result, within};
use super::source::Sender;
use crate::admin::check::{Finding, Severity};
use crate::db::schema::SchemaName;
use crate::db::session::looking;

/// Returns all findings, errors first.
///
/// `mismatch` is the severity of differences between the mappings and the current tables. A running capture tolerates
/// them, because the stream can still contain rows from before a rename.
pub(super) async fn findings(
    conn: &mut PgConnection,
    schema: &SchemaName,
    config: &CaptureConfig,
    sender: &Sender,
    mismatch: Severity,
) -> Result<Vec<Finding>> {
    let (mut tables, mut columns, mut is_time) = (Vec::new(), Vec::new(), Vec::new());
    for table in &config.tables {
        for column in table.columns() {
            tables.push(table.name.as_str());
            columns.push(column.as_str());
            is_time.push(table.created_at.as_ref() == Some(column));
        }
    }
    let query = sqlx::query_as(include_str!("sql/checks.sql"))
        .persistent(false)
        .bind(schema.as_str())
        .bind(&config.slot)
        .bind(&sender.application_name)
        .bind(config.message_prefix.is_some() && !config.public_messages)
        .bind(tables)
        .bind(columns)
        .bind(is_time);
    let rows: Vec<(String, String)> = within(CALL_TIMEOUT, async {
        let mut transaction = looking(conn).await?;
        let rows = query.fetch_all(&mut *transaction).await?;
        transaction.commit().await?;
        Ok(rows)
    })
    .await?;
    let finding = |(level, text): (String, String)| {
        let severity = match level.as_str() {
            "warning" => Severity::Warning,
            "mismatch" => mismatch,
            _ => Severity::Error,
        };
        Finding { severity, text: text.replace(char::is_control, " ") }
    };
    Ok(rows.into_iter().map(finding).collect())
}

/// Fails if any finding is an error. Otherwise returns the warnings.
pub(super) fn require_no_errors(findings: Vec<Finding>) -> Result<Vec<Finding>> {
    let errors = findings.iter().filter(|finding| finding.severity == Severity::Error);
    let errors: Vec<&str> = errors.map(|finding| finding.text.as_str()).collect();
    if errors.is_empty() { Ok(findings) } else { Err(CaptureError::refused(errors.join(". "))) }
}
