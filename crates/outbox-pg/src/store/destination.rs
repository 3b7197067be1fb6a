//! Detects relays that share a route name but not its destination. Each destination would get only some of the events.

use std::sync::atomic::{AtomicBool, Ordering};

use crate::db::digest::digest;

/// Identifies the destination of one route of this relay.
#[derive(Debug)]
pub(crate) struct DestinationHash {
    pub(crate) digest: String,
    /// At the last renewal, another live relay had a different destination.
    differs: AtomicBool,
}

impl DestinationHash {
    pub(crate) fn new(description: &str) -> Self {
        Self { digest: digest(description), differs: AtomicBool::new(false) }
    }

    /// Records whether another live relay has a different destination, and logs a warning when that begins.
    pub(crate) fn warn_on_mismatch(&self, route: &str, differs: bool) {
        let differed = self.differs.swap(differs, Ordering::Relaxed);
        if differs && !differed {
            tracing::warn!(
                route,
                "another relay runs this route with a different destination; events are split between them, not \
                 fanned out"
            );
        }
    }
}
