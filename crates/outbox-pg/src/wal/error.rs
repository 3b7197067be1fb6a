//! Capture errors and database deadlines.

use std::time::Duration;

use outbox_core::{ConfigError, StoreError, StoreErrorKind};

use super::gap::Gap;
use crate::db::error::{QueryError, classify, store_error};

/// The timeout for a database call whose duration does not depend on the amount of data.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) type Result<T, E = CaptureError> = std::result::Result<T, E>;

/// A failure of capture or of one of its commands. The message contains no password.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct CaptureError {
    kind: CaptureErrorKind,
    message: String,
    sqlstate: Option<String>,
}

impl CaptureError {
    /// Returns the kind of failure.
    #[must_use]
    pub const fn kind(&self) -> CaptureErrorKind {
        self.kind
    }

    /// Returns the SQLSTATE, if the server reported the error.
    #[must_use]
    pub fn sqlstate(&self) -> Option<&str> {
        self.sqlstate.as_deref()
    }

    fn new(kind: CaptureErrorKind, message: &str) -> Self {
        Self { kind, message: message.replace(char::is_control, " "), sqlstate: None }
    }

    pub(super) fn unavailable(message: impl AsRef<str>) -> Self {
        Self::new(CaptureErrorKind::Unavailable, message.as_ref())
    }

    pub(super) fn refused(message: impl AsRef<str>) -> Self {
        Self::new(CaptureErrorKind::Refused, message.as_ref())
    }

    /// Returns the error for a part of the WAL whose events may be missing, with the command that resumes capture. That
    /// command needs `--force` if `reason` names a cause that loses events.
    pub(super) fn gap(reason: &str) -> Self {
        let force = if Gap::reason_means_loss(reason) { " --force" } else { "" };
        let fix = format!("recover them, then run `outbox-relay wal accept{force} --reason recovered`");
        Self::new(CaptureErrorKind::Gap, &format!("capture gap: {reason}. Events may be missing; {fix}"))
    }

    pub(super) fn with_hint(self, hint: &str) -> Self {
        Self { message: format!("{}; {hint}", self.message), ..self }
    }

    /// Returns the error for server output that does not follow the replication protocol.
    pub(super) fn protocol(problem: &str) -> Self {
        Self::refused(format!("replication protocol violation: {problem}"))
    }

    /// Returns an error that the server sent on the replication connection. Its SQLSTATE decides the kind.
    pub(super) fn server(sqlstate: &str, message: &str) -> Self {
        let (kind, _hint) = classify(sqlstate);
        let error = Self::from(StoreError::new(kind, message));
        Self { sqlstate: Some(sqlstate.to_owned()), ..error }
    }
}

/// The category of a [`CaptureError`], which tells whether an operator must act.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum CaptureErrorKind {
    /// A connection failed or timed out, or another process changed the slot or the position concurrently. Safe to
    /// retry.
    Unavailable,
    /// The configuration, the privileges or the database must change. No event is lost.
    Refused,
    /// Events may be missing from the stream. See [`CaptureAdmin::accept`](super::CaptureAdmin::accept).
    Gap,
}

impl From<StoreError> for CaptureError {
    fn from(error: StoreError) -> Self {
        match error.kind() {
            StoreErrorKind::Unavailable => Self::unavailable(error.to_string()),
            _ => Self::refused(error.to_string()),
        }
    }
}

impl From<sqlx::Error> for CaptureError {
    fn from(error: sqlx::Error) -> Self {
        let sqlstate = error.as_database_error().and_then(|error| error.code()).map(String::from);
        Self { sqlstate, ..store_error("capture query", error).into() }
    }
}

impl From<QueryError> for CaptureError {
    fn from(error: QueryError) -> Self {
        error.into_driver_error().into()
    }
}

impl From<std::io::Error> for CaptureError {
    fn from(error: std::io::Error) -> Self {
        Self::unavailable(format!("replication connection: {error}"))
    }
}

impl From<ConfigError> for CaptureError {
    fn from(error: ConfigError) -> Self {
        Self::refused(format!("capture.{error}"))
    }
}

/// Runs a database call with a timeout. After a timeout, the call's connection must not be used again.
pub(super) fn with_timeout<T>(
    limit: Duration,
    call: impl Future<Output = Result<T>>,
) -> impl Future<Output = Result<T>> {
    // Box the call, because driver futures are large and would otherwise enlarge the future of every caller.
    let call = tokio::time::timeout(limit, Box::pin(call));
    async move {
        call.await.map_err(|_| CaptureError::unavailable(format!("no response from the database within {limit:?}")))?
    }
}
