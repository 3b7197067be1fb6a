//! How a service ends.

use crate::HandlerError;

/// The reason that a [`Service`](super::Service) failed.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct ServiceError {
    message: String,
    source: Option<HandlerError>,
}

impl ServiceError {
    pub(super) const fn new(message: String) -> Self {
        Self { message, source: None }
    }

    pub(super) fn caused(message: impl Into<String>, source: impl Into<HandlerError>) -> Self {
        Self { message: message.into(), source: Some(source.into()) }
    }
}

/// The output of the future that [`Service::run`](super::Service::run) waits for: `()` or a `Result`.
pub trait ServerResult {
    /// Converts the output.
    ///
    /// # Errors
    /// Wraps the server's error.
    fn into_result(self) -> Result<(), ServiceError>;
}

impl ServerResult for () {
    fn into_result(self) -> Result<(), ServiceError> {
        Ok(())
    }
}

impl<E: Into<HandlerError>> ServerResult for Result<(), E> {
    fn into_result(self) -> Result<(), ServiceError> {
        self.map_err(|error| ServiceError::caused("the server failed", error))
    }
}
