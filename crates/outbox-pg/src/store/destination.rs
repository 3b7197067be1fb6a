//! Detects relays that share a route name but not its destination. Each destination would get only some of the events.

use std::sync::atomic::{AtomicBool, Ordering};

/// The destination of one route of this relay.
#[derive(Debug)]
pub(crate) struct Destination {
    pub(crate) digest: String,
    differs: AtomicBool,
}

impl Destination {
    /// Hashes the destination's description with 32-bit FNV-1a, which is stable across builds and too short to reveal a
    /// secret URL.
    pub(crate) fn new(description: &str) -> Self {
        let digest =
            description.bytes().fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
        Self { digest: format!("{digest:08x}"), differs: AtomicBool::new(false) }
    }

    /// Adds the destination's hash to the condition JSON that a relay stores with each lease renewal.
    pub(crate) fn added_to(&self, condition: &str) -> String {
        condition.replacen('{', &format!("{{\"destination\":\"{}\",", self.digest), 1)
    }

    /// Logs a warning when another live relay starts to report a different destination.
    pub(crate) fn report_mismatch(&self, route: &str, differs: bool) {
        if !self.differs.swap(differs, Ordering::Relaxed) && differs {
            tracing::warn!(
                route,
                "another relay runs this route with a different destination; events are split between them, not fanned out"
            );
        }
    }
}
