//! Lets a slow request outlive the request timeout of the binary's listener.
//!
//! The listener shares a [`Deadline`] with the handlers of each connection. When the timeout expires, the listener
//! closes the connection, unless a handler has stored a later time here.

use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

/// Lets a handler keep its connection open for a slow response.
#[derive(Debug, Clone, Default)]
pub(crate) struct Deadline(Arc<Mutex<Option<Instant>>>);

impl Deadline {
    /// Keeps the connection open until this time.
    pub(crate) fn extend(&self, until: Instant) {
        *self.lock() = Some(until);
    }

    /// Locks the time that a handler has asked for, so that the listener can take it.
    pub(crate) fn lock(&self) -> MutexGuard<'_, Option<Instant>> {
        self.0.lock()
    }
}
