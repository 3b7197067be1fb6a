//! The interface between the producer and a database driver.

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;

/// Executes statements with one PostgreSQL client library. Implement it on a marker type.
#[async_trait]
pub trait Driver {
    /// A borrowed open transaction. If this type can also be a bare connection, `execute` should reject that case.
    type Transaction<'t>: Send;
    /// The client library's error.
    type Error: std::error::Error + 'static;

    /// Executes a statement and returns the row count from its command tag, including for `SELECT`.
    ///
    /// # Errors
    /// Returns the client library's error. Implementations must not retry.
    async fn execute<'t>(tx: &mut Self::Transaction<'t>, statement: Statement<'_>) -> Result<u64, Self::Error>;

    /// Describes an error without the server's `DETAIL` field, which can contain the payload.
    fn describe(error: &Self::Error) -> String {
        error.to_string()
    }
}

/// A SQL statement and its parameters.
#[derive(Debug)]
#[non_exhaustive]
pub struct Statement<'a> {
    /// The SQL text. It contains no event data, so drivers can cache the prepared statement.
    pub sql: Arc<str>,
    /// The values of `$1`, `$2` and so on.
    pub parameters: Vec<Parameter<'a>>,
}

/// A statement parameter. The SQL converts text and bytes to the column types, so drivers need no support for UUIDs,
/// JSON or `NULL`.
pub enum Parameter<'a> {
    /// A `text` value.
    Text(&'a str),
    /// A `bytea` value.
    Bytes(&'a [u8]),
    /// A `text[]` value.
    TextArray(Vec<&'a str>),
    /// A `bytea[]` value.
    BytesArray(Vec<&'a [u8]>),
}

/// Shows only the SQL type, to keep payloads out of logs.
impl fmt::Debug for Parameter<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Text(_) => "text",
            Self::Bytes(_) => "bytea",
            Self::TextArray(_) => "text[]",
            Self::BytesArray(_) => "bytea[]",
        })
    }
}
