//! Lists the outboxes that a process serves, with a user's SQL query or by matching schema names.

use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _};
use outbox_core::{Pattern, StoreError, StoreErrorKind};
use sqlx::postgres::PgRow;
use sqlx::{AssertSqlSafe, Column as _, Executor as _, PgConnection, Row as _};

use super::budget::Expectation;
use super::database::Database;
use crate::db::error::QueryError;

/// The most outboxes that one process serves.
pub const MAX_OUTBOXES: usize = 20_000;

/// The client-side timeout of a discovery query. `discovery_begin.sql` sets the server-side one.
const TIMEOUT: Duration = Duration::from_secs(15);

const COLUMNS: [&str; 4] = ["name", "schema", "dbname", "url"];

/// One result row of a discovery query. It has no `Debug` output, because the URL can contain a password.
#[non_exhaustive]
#[expect(missing_debug_implementations, reason = "the URL is a secret")]
pub struct Row {
    /// The outbox's name.
    pub name: String,
    /// The outbox's schema.
    pub schema: Option<String>,
    /// The name of its database.
    pub dbname: Option<String>,
    /// The connection string of its server.
    pub url: Option<String>,
}

impl Row {
    /// Runs a query in a read-only transaction. It must return `name`, and may return `schema`, `dbname` and `url`.
    /// `has_failed` says whether the previous discovery in this database failed.
    ///
    /// # Errors
    /// Fails if the query fails, takes more than 10 s, returns other columns or returns too many rows.
    pub async fn query(database: &Database, sql: &str, has_failed: bool) -> Result<Vec<Self>, StoreError> {
        // Check first whether a switch-over has moved the database to another server.
        if !has_failed {
            database.failover().check_address_if_due().await;
        }

        let expectation = if has_failed { Expectation::MayHang } else { Expectation::Responsive };
        let rows = database
            .with_short_connection(expectation, TIMEOUT, async |connection| fetch(connection, sql).await)
            .await?;
        rows.iter().map(Self::decode).collect()
    }

    /// Lists the schemas that match a pattern, each as an outbox of the same name. A pattern without `*` is listed even
    /// if its schema does not exist, so that it is reported and can be migrated.
    ///
    /// # Errors
    /// See [`query`](Self::query).
    pub async fn schemas(database: &Database, patterns: &[Pattern], has_failed: bool) -> Result<Vec<Self>, StoreError> {
        let (wildcards, exact): (Vec<_>, Vec<_>) = patterns.iter().partition(|pattern| pattern.as_str().contains('*'));
        let mut names: Vec<String> = exact.iter().map(ToString::to_string).collect();

        if !wildcards.is_empty() {
            let all = Self::query(database, include_str!("sql/discovery_schemas.sql"), has_failed).await?;
            for Self { name, .. } in all {
                if wildcards.iter().any(|pattern| pattern.matches(&name)) {
                    names.push(name);
                }
            }
        }

        names.sort_unstable();
        names.dedup();
        Ok(names.into_iter().map(|name| Self { schema: Some(name.clone()), name, dbname: None, url: None }).collect())
    }

    fn decode(row: &PgRow) -> Result<Self, StoreError> {
        if let Some(column) = row.columns().iter().find(|column| !COLUMNS.contains(&column.name())) {
            let name = column.name();
            return Err(invalid(format!(
                "returned the column `{name}`; expected name, and optionally schema, dbname and url"
            )));
        }

        let Some(name) = text(row, "name") else {
            return Err(invalid("returned a row without a `name`".to_owned()));
        };
        Ok(Self { name, schema: text(row, "schema"), dbname: text(row, "dbname"), url: text(row, "url") })
    }
}

/// Returns `None` if the column is missing or null. The simple query protocol returns every type as text, so a name can
/// be a number or a UUID.
fn text(row: &PgRow, column: &str) -> Option<String> {
    row.try_get_unchecked::<Option<String>, _>(column).ok().flatten()
}

/// Runs the query in a read-only transaction.
async fn fetch(connection: &mut PgConnection, sql: &str) -> Result<Vec<PgRow>, StoreError> {
    connection.execute(sqlx::raw_sql(include_str!("sql/discovery_begin.sql"))).await.map_err(failed)?;

    let rows: Vec<PgRow> = connection
        .fetch(sqlx::raw_sql(AssertSqlSafe(sql)))
        .take(MAX_OUTBOXES + 1)
        .try_collect()
        .await
        .map_err(failed)?;
    if rows.len() > MAX_OUTBOXES {
        return Err(invalid(format!("returned more than {MAX_OUTBOXES} rows")));
    }

    // A rollback also undoes any `SET` in the query, which would otherwise affect the connection's next user.
    connection.execute(sqlx::raw_sql("ROLLBACK")).await.map_err(failed)?;
    Ok(rows)
}

fn failed(error: sqlx::Error) -> StoreError {
    StoreError::new(StoreErrorKind::Failed, "the discovery query failed").with_source(QueryError(error))
}

fn invalid(problem: String) -> StoreError {
    StoreError::new(StoreErrorKind::Unprepared, format!("the discovery query {problem}"))
}
