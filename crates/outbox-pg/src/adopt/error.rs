//! Errors of inspecting a table and of planning its cut-over.

use std::fmt;

use crate::db::error::debug_messages;

/// Why a table cannot be inspected or cut over. Messages can contain names from the database, so escape them for a
/// terminal.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum AdoptError {
    /// The name does not refer to a table that can be adopted.
    #[error("{0}")]
    Table(String),
    /// The mapping or the description of the old relay is incomplete, or does not fit the table.
    #[error("{0}")]
    Invalid(String),
    /// A query failed.
    #[error("cannot inspect the table")]
    Database(#[from] sqlx::Error),
    /// The database did not respond. Do not use the connection again.
    #[error("cannot inspect the table: no response from the database")]
    Timeout,
}

impl fmt::Debug for AdoptError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        debug_messages(self, f)
    }
}
