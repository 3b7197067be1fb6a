//! Producer errors.

use std::fmt;

use outbox_core::InvalidEvent;
use thiserror::Error;

use crate::db::error::debug_messages;
use crate::{Role, SchemaName};

/// An error from writing or cancelling an event.
///
/// Neither `Debug` nor `Display` shows the event. The [`source`](std::error::Error::source) is the driver's error,
/// whose own `Debug` can include the payload.
#[derive(Error)]
#[non_exhaustive]
pub enum EnqueueError {
    /// An event failed validation. No SQL was sent, and the transaction remains usable.
    #[error("event {index} is invalid")]
    Invalid {
        /// The zero-based index of the event in the input.
        index: usize,
        /// The validation failure.
        #[source]
        source: InvalidEvent,
    },
    /// The due time is out of range. No SQL was sent, and the transaction remains usable.
    #[error("an event cannot be scheduled more than 3,000 years ahead")]
    TooLate,
    /// The connection has no open transaction. Nothing was written.
    #[error("the connection is not in a transaction; call `begin` first, so that the event commits with your data")]
    NotInTransaction,
    /// PostgreSQL rejected a value, for example text that the database encoding cannot represent.
    #[error("the database rejected the event: {message}")]
    Refused {
        /// The server's message, without the values.
        message: String,
        /// The driver's error.
        #[source]
        source: sqlx::Error,
    },
    /// The outbox table does not exist.
    #[error("outbox schema \"{schema}\" is missing or outdated; run the migrations or check the schema name")]
    Missing {
        /// The schema name.
        schema: String,
        /// The driver's error.
        #[source]
        source: sqlx::Error,
    },
    /// The database user lacks the required privileges.
    #[error("permission denied for the outbox; grant this user {role}")]
    Denied {
        /// A description of the role to grant.
        role: String,
        /// The driver's error.
        #[source]
        source: sqlx::Error,
    },
    /// Any other failure, such as a lost connection. Roll back the transaction.
    #[error("failed to write to the outbox")]
    Database(#[from] sqlx::Error),
}

impl fmt::Debug for EnqueueError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        debug_messages(self, f)
    }
}

impl EnqueueError {
    /// Classifies database errors by SQLSTATE: <https://www.postgresql.org/docs/current/errcodes-appendix.html>.
    pub(super) fn classify(error: outbox_producer::EnqueueError<sqlx::Error>, schema: &SchemaName) -> Self {
        let source = match error {
            outbox_producer::EnqueueError::Invalid { index, source } => return Self::Invalid { index, source },
            outbox_producer::EnqueueError::TooLate => return Self::TooLate,
            outbox_producer::EnqueueError::Database { source, .. } => source,
        };

        let Some(database) = source.as_database_error() else { return Self::Database(source) };
        match database.code().as_deref() {
            // undefined_table, invalid_schema_name, undefined_column
            Some("42P01" | "3F000" | "42703") => Self::Missing { schema: schema.to_string(), source },
            Some("42501") => Self::Denied { role: Role::Producer.hint(schema), source },
            // The SQLSTATE classes for data exceptions, constraint violations and exceeded limits.
            Some(code) if ["22", "23", "54"].iter().any(|class| code.starts_with(class)) => {
                Self::Refused { message: database.message().to_owned(), source }
            }
            _ => Self::Database(source),
        }
    }
}
