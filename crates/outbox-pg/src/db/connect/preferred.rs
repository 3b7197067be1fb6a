//! Remembers which host of a connection string to try first.
//!
//! The preferred host changes only when it fails. After a failover, new connections therefore do not return to a
//! former primary that comes back.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use tokio::time::Instant;

/// A caller's own deadline can cancel an attempt. If the attempt had waited this long, its host counts as failed. This
/// is half of the shortest such deadline, which is 1 s for the renewal of a relay's lease.
const UNRESPONSIVE_AFTER: Duration = Duration::from_millis(500);

/// The index of the preferred host. The connection string is parsed anew for each connection, so the number of hosts
/// can change. The index is therefore taken modulo that number whenever it is read.
#[derive(Debug, Default)]
pub(super) struct PreferredHost(AtomicUsize);

impl PreferredHost {
    pub(super) fn index(&self, host_count: usize) -> usize {
        self.0.load(Relaxed) % host_count
    }

    pub(super) fn start_attempt(&self, index: usize, host_count: usize) -> Attempt<'_> {
        Attempt { preferred: self, index, host_count, started: Instant::now(), outcome: Outcome::Pending }
    }

    fn set(&self, index: usize) {
        self.0.store(index, Relaxed);
    }

    /// Prefers the host after `failed`, unless a concurrent attempt has already chosen another one.
    fn move_past(&self, failed: usize, host_count: usize) {
        let current = self.0.load(Relaxed);
        if current % host_count == failed {
            let _ = self.0.compare_exchange(current, failed + 1, Relaxed, Relaxed);
        }
    }
}

/// An attempt to reach one host. Dropping it updates the preferred host, so the next connection skips an unresponsive
/// host even if the caller's deadline cancelled the attempt.
pub(super) struct Attempt<'a> {
    preferred: &'a PreferredHost,
    index: usize,
    host_count: usize,
    started: Instant,
    outcome: Outcome,
}

impl Attempt<'_> {
    pub(super) const fn record(&mut self, outcome: Outcome) {
        self.outcome = outcome;
    }
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        match self.outcome {
            Outcome::Connected => self.preferred.set(self.index),
            // The host had no time to respond, typically because the previous one used up the caller's deadline.
            Outcome::Pending if self.started.elapsed() < UNRESPONSIVE_AFTER => {}
            Outcome::Pending | Outcome::Failed => self.preferred.move_past(self.index, self.host_count),
        }
    }
}

pub(super) enum Outcome {
    /// There is no result yet. An attempt that is dropped in this state was cancelled.
    Pending,
    Connected,
    Failed,
}
