//! The SQLSTATE codes that callers handle: <https://www.postgresql.org/docs/current/errcodes-appendix.html>.

/// A set of five-character codes and two-character classes.
pub(crate) struct States(&'static [&'static str]);

impl States {
    /// Whether the server reported `error` with one of these codes, or with a code in one of these classes.
    pub(crate) fn matches(&self, error: &sqlx::Error) -> bool {
        let code = error.as_database_error().and_then(|error| error.code());
        code.is_some_and(|code| self.0.iter().any(|prefix| code.starts_with(prefix)))
    }
}

pub(crate) const LOCK_TIMEOUT: States = States(&["55P03"]);
pub(crate) const QUERY_CANCELED: States = States(&["57014"]);
pub(crate) const TRANSACTION_TIMEOUT: States = States(&["25P04"]);
pub(crate) const DEADLOCK_OR_SERIALIZATION: States = States(&["40P01", "40001"]);
/// A deadlock, or an object that another session has just created or dropped.
pub(crate) const CONCURRENT_DDL: States = States(&["40P01", "42P07", "42704"]);
pub(crate) const UNIQUE_VIOLATION: States = States(&["23505"]);
pub(crate) const INSUFFICIENT_PRIVILEGE: States = States(&["42501"]);
pub(crate) const SYNTAX_OR_ACCESS: States = States(&["42"]);
/// Undefined table, schema or column.
pub(crate) const MISSING_OBJECT: States = States(&["42P01", "3F000", "42703"]);
/// A prepared statement is missing or already exists.
pub(crate) const PREPARED_MISMATCH: States = States(&["26000", "42P05"]);
/// Untranslatable character, character not in repertoire, or check violation.
pub(crate) const REJECTED_TEXT: States = States(&["22P05", "22021", "23514"]);
/// Data exception, check violation, or a limit such as the nesting depth of JSON.
pub(crate) const REJECTED_VALUE: States = States(&["22", "23514", "54"]);
/// Invalid authorization, or the protocol violation with which PgBouncer reports it.
pub(crate) const LOGIN_REJECTED: States = States(&["28", "08P01"]);
