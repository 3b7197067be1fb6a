//! Remembers how the calls of `Next::run` have ended, so that no wrapper can commit a handler's half-done work.

use outbox_core::{ErrorKind, PublishError};
use outbox_relay::HandlerError;

/// The calls of `Next::run` in one transaction.
#[derive(Default)]
pub(crate) struct Runs {
    /// The calls that have started and not ended. A wrapper can drop one, for example after its own timeout.
    unfinished: usize,
    /// The innermost failure. The wrapper owns the original error, so this is a classified copy.
    failure: Option<PublishError>,
}

impl Runs {
    pub(crate) const fn start(&mut self) {
        self.unfinished += 1;
    }

    pub(crate) fn end(&mut self, failure: Option<PublishError>) {
        self.unfinished -= 1;
        if self.failure.is_none() {
            self.failure = failure;
        }
    }

    /// Fails unless every call has succeeded.
    pub(crate) fn ensure_success(&self) -> Result<(), HandlerError> {
        if let Some(failure) = &self.failure {
            return Err(failure.clone().into());
        }
        if self.unfinished > 0 {
            return Err(PublishError::new(ErrorKind::Failed, "a wrapper returned before the handler had ended").into());
        }
        Ok(())
    }
}
