//! The routes that a relay would print to standard output, and has seen other relays deliver. See `destination`.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;

/// The routes that a relay must not take over, each with the reason. Clones share them.
#[doc(hidden)]
#[derive(Debug, Clone, Default)]
pub struct BarredRoutes(Arc<Mutex<HashMap<String, String>>>);

impl BarredRoutes {
    pub(super) fn add(&self, route: &str, reason: &str) {
        self.0.lock().insert(route.to_owned(), reason.to_owned());
    }

    pub(super) fn reason(&self, route: &str) -> Option<String> {
        self.0.lock().get(route).cloned()
    }
}
