//! Limits on a read of events, which adapt to how earlier reads went. No I/O.
//!
//! - [`ReadLimit`] makes reads smaller and gives them more time after a timeout.
//! - [`ScanRange`] limits how many IDs one read scans, so that it ends even if it finds few events. Most rows can be
//!   other routes' events, or dead: deleted, but not yet vacuumed.
//!
//! The range counts from the cursor, so a stalled watermark cannot stop progress. After a read that reaches no limit,
//! the cursor moves at least to the low watermark. Using the highest visible ID would cost another statement, and could
//! leave the cursor behind a growing run of dead rows.

use std::time::Duration;

use outbox_core::{Backoff, StoreError};

use crate::db::error::server_error;
use crate::db::sqlstate;

/// The timeout of a normal read. It allows for 16 MiB over a slow link, or a scan through many dead rows.
pub(crate) const BASE_TIMEOUT: Duration = Duration::from_secs(20);

/// The read timeout grows with repeated timeouts to about 10 minutes, enough for the largest possible row at 2 MB/s.
const TIMEOUTS: Backoff = Backoff::new(BASE_TIMEOUT, Duration::from_secs(640));

/// The maximum number of times that timeouts reduce a read's byte limit. Each reduction divides it by four, so 12 take
/// it from 16 MiB to a single row.
const MAX_STEPS: u32 = 12;

/// The number of successful reads after which one reduction of the byte limit is undone.
const READS_PER_STEP: u32 = 16;

/// The byte limit and the timeout of reads. After each timeout the next read is smaller and gets more time, so a slow
/// link always makes progress.
#[derive(Debug, Default)]
pub(crate) struct ReadLimit {
    /// The number of reductions that are in force. Each one quarters the byte limit and extends the timeout.
    steps: u32,
    /// The number of successful reads since `steps` last changed.
    successes: u32,
    /// The server has responded during the current read. If not, a timeout indicates a dead socket, not a slow link.
    responded: bool,
}

impl ReadLimit {
    /// Returns the byte limit of the next read: `max_bytes`, divided by four for each reduction.
    pub(crate) fn bytes(&self, max_bytes: usize) -> usize {
        max_bytes.checked_shr(2 * self.steps).unwrap_or(0).max(1)
    }

    pub(crate) fn timeout(&self) -> Duration {
        TIMEOUTS.delay(self.steps + 1)
    }

    /// Whether earlier reads have timed out, so that reads need longer timeouts than those in `read_begin.sql`.
    pub(crate) fn is_reduced(&self) -> bool {
        self.steps > 0
    }

    /// Records that the server has answered the first statements of the current read.
    pub(crate) fn record_response(&mut self) {
        self.responded = true;
    }

    /// Adapts later reads to the result of one that took the time `elapsed`.
    pub(crate) fn record_result<T>(&mut self, result: &Result<T, StoreError>, elapsed: Duration) {
        match result {
            Ok(_) => self.record_success(),
            Err(error) => {
                let timed_out = server_error(error).is_some_and(|cause| sqlstate::TRANSACTION_TIMEOUT.matches(cause));
                self.record_failure(elapsed, timed_out);
            }
        }
    }

    /// Records a failed read. If it timed out on a working connection, the next read is smaller and gets more time.
    ///
    /// `server_timed_out` means that the server's own `transaction_timeout` ended the read.
    fn record_failure(&mut self, elapsed: Duration, server_timed_out: bool) {
        let responded = std::mem::take(&mut self.responded);

        // A failure in the last tenth of the allowed time counts as a timeout.
        let timeout = self.timeout();
        let ran_out_of_time = elapsed >= timeout - timeout / 10;

        if server_timed_out || (responded && ran_out_of_time) {
            self.steps = (self.steps + 1).min(MAX_STEPS);
            self.successes = 0;
        }
    }

    fn record_success(&mut self) {
        self.responded = false;
        if self.steps == 0 {
            return;
        }

        self.successes += 1;
        if self.successes >= READS_PER_STEP {
            self.steps -= 1;
            self.successes = 0;
        }
    }
}

/// The initial and minimum number of IDs that one read may scan. Scanning this many dead rows or other routes' events
/// takes tens of milliseconds.
const MIN_RANGE: i64 = 100_000;

/// The ID range doubles after a read that is faster than this. Such speed suggests that most of the IDs had no rows.
const FAST: Duration = Duration::from_millis(250);

/// The range halves after a read that is slower than this.
const SLOW: Duration = Duration::from_secs(1);

/// [`ScanRange::short`] divides the three limits above by this number.
const SHORT_DIVISOR: u32 = 10;

/// The ID range of one read. `LIMIT` does not bound a scan over dead rows or other routes' events. The range grows
/// while reads are fast, so large holes in the IDs take few reads.
#[derive(Debug)]
pub(crate) struct ScanRange {
    /// The number of IDs.
    width: i64,
    /// Divides [`MIN_RANGE`], [`FAST`] and [`SLOW`].
    divisor: u32,
}

impl Default for ScanRange {
    fn default() -> Self {
        Self { width: MIN_RANGE, divisor: 1 }
    }
}

impl ScanRange {
    /// A smaller range, for reads that skip the events of a busy aggregate. The relay loads those events in separate
    /// reads, which wait for this one. It must therefore end before the publisher has run out of queued events.
    pub(crate) fn short() -> Self {
        Self { width: MIN_RANGE / i64::from(SHORT_DIVISOR), divisor: SHORT_DIVISOR }
    }

    pub(crate) const fn width(&self) -> i64 {
        self.width
    }

    fn min(&self) -> i64 {
        MIN_RANGE / i64::from(self.divisor)
    }

    /// Adapts the range after a read has scanned all of it and more IDs remain.
    pub(crate) fn adapt(&mut self, elapsed: Duration) {
        if elapsed < FAST / self.divisor {
            self.width = self.width.saturating_mul(2);
        } else if elapsed > SLOW / self.divisor {
            self.width = (self.width / 2).max(self.min());
        }
    }

    /// Adapts the range after one read of a scan that takes several.
    pub(crate) fn record_scan(&mut self, progress: ScanProgress, elapsed: Duration) {
        // The read hit another limit first, so its duration says nothing about the range.
        if progress.covered_through < progress.read_end {
            return;
        }

        let is_scan_finished = progress.read_end >= progress.scan_end;
        if is_scan_finished {
            self.reset();
        } else {
            self.adapt(elapsed);
        }
    }

    /// Resets the range after a failure or at the end of the table.
    pub(crate) fn reset(&mut self) {
        self.width = self.min();
    }
}

/// How far one read has got in a scan that takes several. All three are row IDs.
#[derive(Clone, Copy)]
pub(crate) struct ScanProgress {
    /// Where the read stopped.
    pub(crate) covered_through: i64,
    /// How far it was allowed to go.
    pub(crate) read_end: i64,
    /// Where the whole scan ends.
    pub(crate) scan_end: i64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_timeout_does_not_grow_when_the_connection_is_dead() {
        let mut read_limit = ReadLimit::default();
        for _ in 0..3 {
            read_limit.record_response();
            read_limit.record_success();
            read_limit.record_failure(BASE_TIMEOUT, false);
            assert_eq!(read_limit.timeout(), BASE_TIMEOUT);
        }
    }

    #[test]
    fn read_byte_limit_shrinks_after_timeouts_and_recovers_after_successful_reads() {
        const MIB: usize = 1024 * 1024;
        let mut read_limit = ReadLimit::default();
        read_limit.record_failure(Duration::from_secs(1), false);
        assert_eq!(
            (read_limit.bytes(16 * MIB), read_limit.timeout(), read_limit.is_reduced()),
            (16 * MIB, BASE_TIMEOUT, false)
        );
        read_limit.record_response();
        read_limit.record_failure(BASE_TIMEOUT, false);
        assert_eq!(
            (read_limit.bytes(16 * MIB), read_limit.timeout(), read_limit.is_reduced()),
            (4 * MIB, 2 * BASE_TIMEOUT, true)
        );
        for _ in 0..50 {
            read_limit.record_response();
            read_limit.record_failure(Duration::from_secs(3600), false);
        }
        assert_eq!((read_limit.bytes(16 * MIB), read_limit.timeout()), (1, 32 * BASE_TIMEOUT));
        for _ in 0..MAX_STEPS * READS_PER_STEP {
            read_limit.record_success();
        }
        assert_eq!((read_limit.bytes(16 * MIB), read_limit.is_reduced()), (16 * MIB, false));
    }

    #[test]
    fn scan_range_grows_after_fast_reads_and_shrinks_after_slow_ones() {
        let (mut range, mut scanned, mut reads) = (ScanRange::default(), 0, 0);
        while scanned < i64::MAX {
            scanned = scanned.saturating_add(range.width());
            range.adapt(Duration::from_millis(1));
            reads += 1;
        }
        assert!(reads < 50, "{reads}");
        for _ in 0..100 {
            range.adapt(Duration::from_secs(60));
        }
        assert_eq!(range.width(), MIN_RANGE);
        range.adapt(FAST);
        assert_eq!(range.width(), MIN_RANGE);
        for _ in 0..100 {
            range.adapt(Duration::ZERO);
        }
        assert_eq!(range.width(), i64::MAX);
        range.reset();
        assert_eq!(range.width(), MIN_RANGE);
    }
}
