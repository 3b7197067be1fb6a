//! The error type of stores and lanes.

use std::error::Error;
use std::fmt;
use std::sync::Arc;

/// The category of a [`StoreError`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum StoreErrorKind {
    /// The database can't be reached, is starting, or did not answer in time. Heals by itself.
    Unavailable,
    /// Tables are missing, too old or not permitted. An operator must act; the relay keeps trying.
    Unprepared,
    /// The server was restarted, replaced or its ids were reset: what is known about ids holds no longer.
    Restarted,
    /// The copies that are kept of published events were refused, perhaps that of a single one. It holds up no event.
    HistoryRefused,
    /// Any other refusal.
    Failed,
}

impl StoreErrorKind {
    /// The name in logs: lower case, stable.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Unavailable => "unavailable",
            Self::Unprepared => "unprepared",
            Self::Restarted => "restarted",
            Self::HistoryRefused => "history refused",
            Self::Failed => "failed",
        }
    }
}

/// An error of a store's call: a kind, a sentence for the operator, and the cause.
#[derive(Debug, Clone)]
pub struct StoreError {
    kind: StoreErrorKind,
    detail: String,
    source: Option<Arc<dyn Error + Send + Sync>>,
}

impl StoreError {
    /// An error with a sentence for the operator: lower case, no secrets.
    pub fn new(kind: StoreErrorKind, detail: impl Into<String>) -> Self {
        Self { kind, detail: detail.into(), source: None }
    }

    /// Keeps the error that caused this one.
    #[must_use]
    pub fn with_source(mut self, source: impl Error + Send + Sync + 'static) -> Self {
        self.source = Some(Arc::new(source));
        self
    }

    /// What stood in the way.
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
    /// What caused the cause: the text of the cause itself is a part of this error's.
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        self.source.as_deref()?.source()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_cause_is_told_once() {
        let refused = StoreError::new(StoreErrorKind::Failed, "writing failed").with_source(std::fmt::Error);
        let outer = StoreError::new(StoreErrorKind::Failed, "settling failed").with_source(refused.clone());
        assert_eq!(refused.to_string(), format!("writing failed: {}", std::fmt::Error));
        assert_eq!(outer.to_string(), format!("settling failed: {refused}"));
        assert!(refused.source().is_none() && outer.source().is_none());
        assert!(refused.cause_as::<std::fmt::Error>().is_some() && outer.cause_as::<std::fmt::Error>().is_none());
    }
}
