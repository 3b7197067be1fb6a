//! Adaptive limits on the size, duration and id range of a read. No I/O.

use std::time::Duration;

use outbox_core::Backoff;

/// The longest time for a read of ordinary size: 16 MiB over a slow link, or a page through many dead rows.
pub(crate) const BASE_TIMEOUT: Duration = Duration::from_secs(20);

/// Up to about 10 minutes, enough for the largest possible row at 2 MB/s.
const TIMEOUTS: Backoff = Backoff::new(BASE_TIMEOUT, Duration::from_secs(640));

/// Steps by which the bytes are cut, a quarter each: from 16 MiB to one row alone.
const MAX_STEPS: u32 = 12;

/// Reads in time after which a step is taken back.
const READS_PER_STEP: u32 = 16;

/// After each timeout the next read is smaller and gets more time, so a slow link always makes progress.
#[derive(Debug, Default)]
pub(crate) struct ReadLimit {
    steps: u32,
    successes: u32,
    /// The server has responded during the current read. Without that, a timeout means a dead socket and not a slow link.
    responded: bool,
}

impl ReadLimit {
    pub(crate) fn bytes(&self, max_bytes: usize) -> usize {
        max_bytes.checked_shr(2 * self.steps).unwrap_or(0).max(1)
    }

    pub(crate) fn timeout(&self) -> Duration {
        TIMEOUTS.delay(self.steps + 1)
    }

    /// Whether a read needs more time than the transaction's usual limit.
    pub(crate) fn is_slow(&self) -> bool {
        self.steps > 0
    }

    pub(crate) fn responded(&mut self) {
        self.responded = true;
    }

    /// Records a failed read. Only timeouts shrink the next one; `was_ended` means a server-side timeout.
    pub(crate) fn failed(&mut self, after: Duration, server_timed_out: bool) {
        let responded = std::mem::take(&mut self.responded);
        if server_timed_out || (responded && after >= self.timeout() - self.timeout() / 10) {
            self.steps = (self.steps + 1).min(MAX_STEPS);
            self.successes = 0;
        }
    }

    pub(crate) fn succeeded(&mut self) {
        self.responded = false;
        if self.steps > 0 {
            self.successes += 1;
            if self.successes >= READS_PER_STEP {
                (self.steps, self.successes) = (self.steps - 1, 0);
            }
        }
    }
}

/// Ids that the first read looks at: some tens of milliseconds when all are other routes' events, or rows that can't be
/// vacuumed.
const MIN_RANGE: i64 = 100_000;

/// A read that took less than this looks at twice as many ids the next time: most were gaps or long gone.
const FAST: Duration = Duration::from_millis(250);

/// A read that took longer than this looks at half of them the next time.
const SLOW: Duration = Duration::from_secs(1);

/// The id range of one read. `LIMIT` does not bound a scan over dead rows or other routes' events. The range grows while
/// reads are fast, so large sequence gaps take few reads.
#[derive(Debug)]
pub(crate) struct ScanRange(i64);

impl Default for ScanRange {
    fn default() -> Self {
        Self(MIN_RANGE)
    }
}

impl ScanRange {
    pub(crate) const fn ids(&self) -> i64 {
        self.0
    }

    /// A read has looked at all of them in this time, and there are more.
    pub(crate) fn adapt(&mut self, elapsed: Duration) {
        if elapsed < FAST {
            self.0 = self.0.saturating_mul(2);
        } else if elapsed > SLOW {
            self.0 = (self.0 / 2).max(MIN_RANGE);
        }
    }

    /// A read that was to look at ids up to `end`, of those up to `through`, has looked at all up to `covered`.
    pub(crate) fn record_scan(&mut self, covered: i64, end: i64, through: i64, elapsed: Duration) {
        match covered >= end {
            true if end < through => self.adapt(elapsed),
            true => self.reset(),
            // It has found so much that it stopped.
            false => {}
        }
    }

    /// Resets the range after a failure or at the end of the table.
    pub(crate) fn reset(&mut self) {
        self.0 = MIN_RANGE;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dead_socket_does_not_grow_the_timeout() {
        let mut read_limit = ReadLimit::default();
        for _ in 0..3 {
            read_limit.responded();
            read_limit.succeeded();
            read_limit.failed(BASE_TIMEOUT, false);
            assert_eq!(read_limit.timeout(), BASE_TIMEOUT);
        }
    }

    #[test]
    fn slower_and_smaller_until_reads_are_in_time() {
        const MIB: usize = 1024 * 1024;
        let mut read_limit = ReadLimit::default();
        read_limit.failed(Duration::from_secs(1), false);
        assert_eq!(
            (read_limit.bytes(16 * MIB), read_limit.timeout(), read_limit.is_slow()),
            (16 * MIB, BASE_TIMEOUT, false)
        );
        read_limit.responded();
        read_limit.failed(BASE_TIMEOUT, false);
        assert_eq!(
            (read_limit.bytes(16 * MIB), read_limit.timeout(), read_limit.is_slow()),
            (4 * MIB, 2 * BASE_TIMEOUT, true)
        );
        for _ in 0..50 {
            read_limit.responded();
            read_limit.failed(Duration::from_secs(3600), false);
        }
        assert_eq!((read_limit.bytes(16 * MIB), read_limit.timeout()), (1, 32 * BASE_TIMEOUT));
        for _ in 0..MAX_STEPS * READS_PER_STEP {
            read_limit.succeeded();
        }
        assert_eq!((read_limit.bytes(16 * MIB), read_limit.is_slow()), (16 * MIB, false));
    }

    #[test]
    fn gaps_are_crossed_in_few_reads_and_rows_in_small_ones() {
        let (mut range, mut scanned, mut reads) = (ScanRange::default(), 0, 0);
        while scanned < i64::MAX {
            scanned = scanned.saturating_add(range.ids());
            range.adapt(Duration::from_millis(1));
            reads += 1;
        }
        assert!(reads < 50, "{reads}");
        for _ in 0..100 {
            range.adapt(Duration::from_secs(60));
        }
        assert_eq!(range.ids(), MIN_RANGE);
        range.adapt(FAST);
        assert_eq!(range.ids(), MIN_RANGE);
        for _ in 0..100 {
            range.adapt(Duration::ZERO);
        }
        assert_eq!(range.ids(), i64::MAX);
        range.reset();
        assert_eq!(range.ids(), MIN_RANGE);
    }
}
