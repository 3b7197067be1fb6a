//! Converts driver errors into errors that are safe to log.

use std::error::Error;
use std::fmt;

use outbox_core::unstable::{causes, join_causes};
use outbox_core::{StoreError, StoreErrorKind};
use sqlx::postgres::PgDatabaseError;

use super::pem::without_quoted_input;

/// Classifies a driver error and adds the name of the failed operation.
pub(crate) fn store_error(operation: &str, error: sqlx::Error) -> StoreError {
    let (kind, remedy) = match &error {
        sqlx::Error::Database(cause) => classify(cause.code().as_deref().unwrap_or_default()),
        sqlx::Error::Io(_) | sqlx::Error::Tls(_) | sqlx::Error::Protocol(_) | sqlx::Error::WorkerCrashed => {
            (StoreErrorKind::Unavailable, "")
        }
        sqlx::Error::ColumnDecode { .. } | sqlx::Error::ColumnNotFound(_) => {
            (StoreErrorKind::Unprepared, "the schema does not match this version; run `outbox-relay migrate up`")
        }
        _ => (StoreErrorKind::Failed, ""),
    };

    let detail = match remedy {
        "" => format!("{operation} failed"),
        remedy => format!("{operation} failed ({remedy})"),
    };
    StoreError::new(kind, detail).with_source(QueryError(without_quoted_input(error)))
}

/// The error for a connection to a replica, whose view of events and locks is stale. Its kind is `Unavailable`, because
/// a failover resolves it.
pub(crate) fn replica() -> StoreError {
    StoreError::new(StoreErrorKind::Unavailable, "the server is a replica; a relay needs the primary")
}

/// Returns the cause of `error` if the server reported it.
pub(crate) fn server_error(error: &StoreError) -> Option<&sqlx::Error> {
    let QueryError(cause) = error.cause_as::<QueryError>()?;
    matches!(cause, sqlx::Error::Database(_)).then_some(cause)
}

/// Whether the error was raised inside a function, such as a trigger.
pub(crate) fn is_in_function(error: &StoreError) -> bool {
    let Some(sqlx::Error::Database(cause)) = server_error(error) else { return false };
    cause.try_downcast_ref::<PgDatabaseError>().is_some_and(|cause| cause.r#where().is_some())
}

/// Maps an SQLSTATE to an error kind and, if an operator must act, a remedy.
pub(crate) fn classify(state: &str) -> (StoreErrorKind, &'static str) {
    match state {
        // undefined_table, invalid_schema_name, undefined_column, undefined_function
        "42P01" | "3F000" | "42703" | "42883" => {
            (StoreErrorKind::Unprepared, "the outbox's tables are missing or too old; run `outbox-relay migrate up`")
        }
        // insufficient_privilege
        "42501" => (
            StoreErrorKind::Unprepared,
            "the relay's role lacks a privilege; `outbox-relay check --connect` has the GRANT",
        ),
        // invalid_catalog_name
        "3D000" => (StoreErrorKind::Unprepared, "the database does not exist"),
        // read_only_sql_transaction
        "25006" => (
            StoreErrorKind::Unavailable,
            "the database is read-only: a relay needs the primary, and default_transaction_read_only off",
        ),
        "25P03" | "25P04" => (
            StoreErrorKind::Unavailable,
            "idle_in_transaction_session_timeout or transaction_timeout ended the session",
        ),
        "57014" => (StoreErrorKind::Unavailable, "a statement_timeout or a cancel ended the statement"),
        // The class for invalid authorization.
        _ if state.starts_with("28") => (StoreErrorKind::Unprepared, "check the user and password of database.url"),
        // SQLSTATE classes: connection exception, insufficient resources, operator intervention, system error,
        // transaction rollback (such as a deadlock) and object not in prerequisite state (such as a lock timeout).
        _ if ["08", "53", "57", "58", "40", "55"].iter().any(|class| state.starts_with(class)) => {
            (StoreErrorKind::Unavailable, "")
        }
        _ => (StoreErrorKind::Failed, ""),
    }
}

/// A failed query. Neither `Debug` nor `Display` shows the server's detail field, which can contain a whole row with its
/// payload ("Failing row contains …").
pub struct QueryError(pub(crate) sqlx::Error);

impl QueryError {
    /// Returns the SQLSTATE, if the server reported the error.
    #[must_use]
    pub fn sqlstate(&self) -> Option<&str> {
        self.0.as_database_error()?.try_downcast_ref::<PgDatabaseError>().map(PgDatabaseError::code)
    }

    /// Returns the driver's error, whose own `Debug` can include a payload.
    #[must_use]
    pub const fn driver_error(&self) -> &sqlx::Error {
        &self.0
    }

    /// Converts into the driver's error, whose own `Debug` can include a payload.
    #[must_use]
    pub fn into_driver_error(self) -> sqlx::Error {
        self.0
    }
}

impl From<sqlx::Error> for QueryError {
    fn from(error: sqlx::Error) -> Self {
        Self(error)
    }
}

impl fmt::Debug for QueryError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        debug_messages(self, f)
    }
}

impl fmt::Display for QueryError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            // Print only the message. The driver's `Display` would append a line number in PostgreSQL's source code.
            sqlx::Error::Database(error) => write!(f, "error returned from database: {}", error.message()),
            other => fmt::Display::fmt(other, f),
        }
    }
}

impl Error for QueryError {
    /// A server error has no source, because `Display` already includes its message.
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        match &self.0 {
            sqlx::Error::Database(_) => None,
            other => other.source(),
        }
    }
}

/// Implements `Debug` for an error that can hold a driver error. Writes only the messages of `error` and its causes,
/// because the driver's `Debug` includes the server's detail field.
pub(crate) fn debug_messages(error: &(dyn Error + 'static), f: &mut fmt::Formatter<'_>) -> fmt::Result {
    f.write_str(&join_causes(causes(error)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sqlstates_map_to_error_kinds() {
        let check = |state: &str, kind| assert_eq!(classify(state).0, kind, "{state}");
        check("57P01", StoreErrorKind::Unavailable); // admin_shutdown
        check("57P03", StoreErrorKind::Unavailable); // cannot_connect_now
        check("53300", StoreErrorKind::Unavailable); // too_many_connections
        check("40P01", StoreErrorKind::Unavailable); // deadlock_detected
        check("25006", StoreErrorKind::Unavailable); // read_only_sql_transaction
        check("57014", StoreErrorKind::Unavailable); // query_canceled
        check("25P03", StoreErrorKind::Unavailable); // idle_in_transaction_session_timeout
        check("25P04", StoreErrorKind::Unavailable); // transaction_timeout
        check("42P01", StoreErrorKind::Unprepared); // undefined_table
        check("42501", StoreErrorKind::Unprepared); // insufficient_privilege
        check("28P01", StoreErrorKind::Unprepared); // invalid_password
        check("22003", StoreErrorKind::Failed); // numeric_value_out_of_range
    }
}
