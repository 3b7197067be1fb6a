//! The times of a database's periodic probes. No I/O.
//!
//! If only a probe can find an outbox's new events, it is polled. Otherwise a less frequent sweep is enough.

use std::time::Duration;

use tokio::time::Instant;

/// The period of the polls is at least this long per outbox, which limits them to 500 probes per second and database.
const POLL_PERIOD_PER_OUTBOX: Duration = Duration::from_millis(2);

/// The period of the sweeps is at least this long per outbox, which limits them to 100 probes per second and database.
const SWEEP_PERIOD_PER_OUTBOX: Duration = Duration::from_millis(10);

/// Two clocks, for polls and sweeps. All outboxes use the same ticks, so that they become due together and share their
/// queries.
#[derive(Debug)]
pub(super) struct Pace {
    /// The shortest time between polls of an outbox.
    pub(super) interval: Duration,
    /// The time from which the periods are counted.
    pub(super) started: Instant,
}

impl Pace {
    /// Returns the time of the next poll, in a database with this many `outboxes`.
    pub(super) fn next_poll(&self, outboxes: usize, now: Instant) -> Instant {
        let period = self.interval.max(times(POLL_PERIOD_PER_OUTBOX, outboxes));
        self.next_tick(period, now)
    }

    /// Returns the time of the next sweep, in a database with this many `outboxes`.
    pub(super) fn next_sweep(&self, outboxes: usize, now: Instant) -> Instant {
        let period = (self.interval * 2).max(times(SWEEP_PERIOD_PER_OUTBOX, outboxes));
        self.next_tick(period, now)
    }

    fn next_tick(&self, period: Duration, now: Instant) -> Instant {
        let into_period = (now - self.started).as_nanos() % period.as_nanos();
        now + (period - Duration::from_nanos(u64::try_from(into_period).unwrap_or(0)))
    }
}

fn times(duration: Duration, count: usize) -> Duration {
    duration * u32::try_from(count).unwrap_or(u32::MAX)
}
