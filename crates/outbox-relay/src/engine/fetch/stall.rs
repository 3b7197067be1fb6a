//! Decides how long a buffer that is filled by slow aggregates may block reads. Their excess events are then spilled,
//! so that other aggregates can be read.

use std::time::Duration;

use tokio::time::Instant;

const LIMIT: Duration = Duration::from_secs(1);

/// A buffer that has lost less than a twentieth of its events after this time will not drain within [`LIMIT`].
const FIRST_LOOK: Duration = Duration::from_millis(200);
const MIN_PROGRESS_DIVISOR: usize = 20;

/// A period in which the buffer is too full to read.
#[derive(Debug, Clone, Copy)]
pub(super) struct Stall {
    since: Instant,
    /// The number of buffered events at the start, until the first look has compared it.
    buffered: Option<usize>,
}

impl Stall {
    pub(super) const fn new(buffered: usize, since: Instant) -> Self {
        Self { since, buffered: Some(buffered) }
    }

    pub(super) fn deadline(self) -> Instant {
        let wait = if self.buffered.is_some() { FIRST_LOOK } else { LIMIT };
        self.since + wait
    }

    /// Whether to stop waiting for the buffer to drain, now that it holds `buffered` events.
    pub(super) fn must_spill(&mut self, buffered: usize, now: Instant) -> bool {
        if now < self.deadline() {
            return false;
        }

        // After the first look, the deadline is the limit.
        let Some(buffered_before) = self.buffered.take() else { return true };

        let drained = buffered_before.saturating_sub(buffered);
        drained < buffered_before / MIN_PROGRESS_DIVISOR || now >= self.since + LIMIT
    }
}
