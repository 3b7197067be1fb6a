//! How a service ends.

use std::fmt;

use outbox_core::unstable::{causes, join_causes};

use crate::HandlerError;

/// The reason that a [`Service`](super::Service) failed.
#[derive(thiserror::Error)]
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

/// Writes only messages, because the `Debug` form of a database error among the causes can include a payload.
impl fmt::Debug for ServiceError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&join_causes(causes(self)))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("rejected")]
    struct WithRow(&'static str);

    #[test]
    fn debug_shows_only_the_messages_of_causes() {
        let cause = WithRow("a payload");
        assert!(format!("{cause:?}").contains(cause.0));
        assert_eq!(format!("{:?}", ServiceError::caused("cannot migrate", cause)), "cannot migrate: rejected");
    }
}
