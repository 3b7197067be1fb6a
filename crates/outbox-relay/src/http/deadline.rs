//! Lets a slow request outlive the request timeout of the binary's listener.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::time::Instant;

/// Lets a handler keep its connection open for a slow response.
#[derive(Debug, Clone, Default)]
pub(crate) struct Deadline(Arc<Mutex<Option<Instant>>>);

impl Deadline {
    pub(crate) fn extend(&self, then: Instant) {
        *self.lock() = Some(then);
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Option<Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
