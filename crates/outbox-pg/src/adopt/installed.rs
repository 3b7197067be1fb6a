//! Checks that later changes to a table or a role have not broken an installed cut-over.

use sqlx::{FromRow, PgConnection};

use super::catalog::{SearchPath, fetch_rows};
use super::error::AdoptError;
use crate::admin::check::{Finding, Severity};
use crate::db::schema::SchemaName;
use crate::db::statement;

/// Returns the problems of the cut-overs that forward to the outbox in `schema`. Needs no privileges.
///
/// # Errors
/// Fails if the query does. `conn` must not be in a transaction.
pub async fn check_cutovers(conn: &mut PgConnection, schema: &SchemaName) -> Result<Vec<Finding>, AdoptError> {
    let query = statement::query(include_str!("sql/installed.sql")).bind(schema.as_str());
    let problems: Vec<Problem> = fetch_rows(conn, SearchPath::CatalogOnly, query).await?;
    Ok(problems.iter().map(Problem::finding).collect())
}

/// A row of `installed.sql`.
#[derive(FromRow)]
struct Problem {
    is_error: bool,
    text: String,
}

impl Problem {
    fn finding(&self) -> Finding {
        Finding {
            severity: if self.is_error { Severity::Error } else { Severity::Warning },
            text: self.text.replace(char::is_control, " "),
        }
    }
}
