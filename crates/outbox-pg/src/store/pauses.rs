//! The routes that were paused when this relay last joined them or renewed their leases.

use std::collections::HashSet;

use parking_lot::Mutex;

#[derive(Debug, Default)]
pub(crate) struct Pauses(Mutex<HashSet<String>>);

impl Pauses {
    pub(crate) fn contains(&self, route: &str) -> bool {
        self.0.lock().contains(route)
    }

    pub(crate) fn set(&self, route: &str, paused: bool) {
        let mut routes = self.0.lock();
        if paused {
            routes.insert(route.to_owned());
        } else {
            routes.remove(route);
        }
    }
}
