//! The types that let commands treat PostgreSQL and every broker's server alike.

use crate::environment::Environment;
use crate::state::Entry;
use crate::{Outcome, error_text};

/// The names, variables and shutdown signal of one kind of server.
pub(crate) struct Service {
    /// The key in the state file, and the argument of `cargo xtask services up`.
    pub(crate) key: &'static str,
    pub(crate) display_name: &'static str,
    pub(crate) url_variable: &'static str,
    /// The variable for the URL of the management API, if the server has one.
    pub(crate) management_url_variable: Option<&'static str>,
    /// The signal that requests a graceful shutdown.
    pub(crate) stop_signal: &'static str,
}

/// A server that this process started. Dropping it kills the server.
pub(crate) struct Started {
    /// The variables that point tests to the server.
    pub(crate) environment: Environment,
    /// Leaves the server running and returns its entry for the state file. The closure owns the server's handle, so
    /// dropping it without a call kills the server.
    detach: Box<dyn FnOnce() -> outbox_services::Result<Entry> + Send>,
}

impl Started {
    /// Wraps a running server. The `detach` closure must own the launcher and return its entry for the state file.
    pub(crate) fn new(
        environment: Environment,
        detach: impl FnOnce() -> outbox_services::Result<Entry> + Send + 'static,
    ) -> Self {
        Self { environment, detach: Box::new(detach) }
    }

    /// Leaves the server running after this process exits.
    pub(crate) fn detach(self) -> Outcome<Entry> {
        (self.detach)().map_err(error_text)
    }
}
