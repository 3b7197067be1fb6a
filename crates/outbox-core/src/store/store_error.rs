//! The error type of stores and lanes.

use std::error::Error;
use std::fmt;
use std::sync::Arc;

/// A store failure, with a kind, a message for operators and a cause.
#[derive(Debug, Clone)]
pub struct StoreError {
    kind: StoreErrorKind,
    detail: String,
    source: Option<Arc<dyn Error + Send + Sync>>,
}

impl StoreError {
    /// Creates an error. `detail` is shown to operators: use lower case and omit secrets.
    pub fn new(kind: StoreErrorKind, detail: impl Into<String>) -> Self {
        Self { kind, detail: detail.into(), source: None }
    }

    /// Attaches the underlying cause.
    #[must_use]
    pub fn with_source(mut self, source: impl Error + Send + Sync + 'static) -> Self {
        self.source = Some(Arc::new(source));
        self
    }

    /// Returns the error kind.
    #[must_use]
    pub const fn kind(&self) -> StoreErrorKind {
        self.kind
    }

    /// The error that caused this one, if it is an `E`.
    #[must_use]
    pub fn cause_as<E: Error + 'static>(&self) -> Option<&E> {
        let cause: &(dyn Error + 'static) = self.source.as_deref()?;
        cause.downcast_ref()
    }
}

impl fmt::Display for StoreError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.detail)?;
        if let Some(source) = &self.source {
            write!(f, ": {source}")?;
        }
        Ok(())
    }
}

impl Error for StoreError {
    /// Skips the direct cause, because `Display` already includes its message.
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        self.source.as_deref()?.source()
    }
}

/// The category of a [`StoreError`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum StoreErrorKind {
    /// The database is unreachable, is starting or timed out. Transient.
    Unavailable,
    /// Tables are missing or outdated, or privileges are missing. An operator must act; the relay keeps retrying.
    Unprepared,
    /// The server was restarted or replaced, or its IDs were reset. Cached state about IDs is invalid.
    Restarted,
    /// Any other failure.
    Failed,
}

impl StoreErrorKind {
    /// Returns the stable, lowercase name used in logs.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Unavailable => "unavailable",
            Self::Unprepared => "unprepared",
            Self::Restarted => "restarted",
            Self::Failed => "failed",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_chain_reports_each_cause_once() {
        let refused = StoreError::new(StoreErrorKind::Failed, "writing failed").with_source(std::fmt::Error);
        let outer = StoreError::new(StoreErrorKind::Failed, "settling failed").with_source(refused.clone());
        assert_eq!(refused.to_string(), format!("writing failed: {}", std::fmt::Error));
        assert_eq!(outer.to_string(), format!("settling failed: {refused}"));
        assert!(refused.source().is_none() && outer.source().is_none());
        assert!(refused.cause_as::<std::fmt::Error>().is_some() && outer.cause_as::<std::fmt::Error>().is_none());
    }
}
