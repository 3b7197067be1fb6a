//! Decides how long a queue that is filled by slow aggregates may block reads. Their excess events are then spilled, so
//! that other aggregates can be read.

use std::time::Duration;

use tokio::time::Instant;

const LIMIT: Duration = Duration::from_secs(1);

/// A queue that has lost less than a twentieth of its events after this time will not drain within [`LIMIT`].
const FIRST_LOOK: Duration = Duration::from_millis(200);
const MIN_PROGRESS_DIVISOR: usize = 20;

/// A period in which the buffer is too full to read.
#[derive(Debug, Clone, Copy)]
pub(super) struct Stall {
    since: Instant,
    /// The number of queued events at the start, until the first look has compared it.
    queued: Option<usize>,
}

impl Stall {
    pub(super) const fn new(queued: usize, since: Instant) -> Self {
        Self { since, queued: Some(queued) }
    }

    pub(super) fn deadline(self) -> Instant {
        let wait = if self.queued.is_some() { FIRST_LOOK } else { LIMIT };
        self.since + wait
    }

    /// Whether to stop waiting for the buffer to drain, now that it holds `queued` events.
    pub(super) fn must_spill(&mut self, queued: usize, now: Instant) -> bool {
        if now < self.deadline() {
            return false;
        }

        // After the first look, the deadline is the limit.
        let Some(queued_before) = self.queued.take() else { return true };

        let drained = queued_before.saturating_sub(queued);
        drained < queued_before / MIN_PROGRESS_DIVISOR || now >= self.since + LIMIT
    }
}
