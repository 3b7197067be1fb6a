//! Limits the bytes handed to the client, so that records do not time out behind a quota.
//!
//! A broker that enforces a quota throttles the client: it accepts a request and then stops reading from the
//! connection. If a record's delivery timeout expires after it was written to that connection, the relay retries it and
//! creates a duplicate. Records therefore wait here instead, where they can still fail as unsent.
//!
//! The send window is the number of unacknowledged bytes that the client may hold. A publish call reserves space in
//! it before handing over records, and releases the space once they have their outcomes. The window grows and shrinks
//! with the recent throughput, so under a quota it adapts to the rate that the broker allows.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

/// The approximate period over which Kafka measures quotas. An idle client may use a whole period's allowance at once.
const QUOTA_PERIOD: Duration = Duration::from_secs(10);
/// The estimate of recently acknowledged bytes decays this many times per [`QUOTA_PERIOD`], each time by one such part.
const DECAY_STEPS: usize = 10;
const DECAY_INTERVAL: Duration = Duration::from_secs(QUOTA_PERIOD.as_secs() / DECAY_STEPS as u64);

/// The send window is the number of bytes acknowledged in the last [`QUOTA_PERIOD`] divided by this value. Whatever the
/// quota, the broker then needs a little over a second to accept a full send window.
const WINDOW_DIVISOR: usize = 8;

/// The minimum size of the send window. Sending this much takes 10 s at a quota of 50 KiB/s.
const MIN_WINDOW_BYTES: usize = 512 * 1024;

/// How long a call waits for space in the send window if the broker is not throttling. It then gets a window of its
/// own, because the space may be held by records for a partition whose leader is down. It gets no more than that,
/// because the client reports a throttle delay only once the delay is over.
const UNTHROTTLED_WAIT: Duration = Duration::from_secs(1);

/// How long the client is considered throttled after the last observed throttle delay.
const THROTTLE_EXPIRY: Duration = Duration::from_secs(30);

/// The total delay within one [`QUOTA_PERIOD`] above which the client counts as throttled. Shorter delays are ignored,
/// because the client also reports a few milliseconds when its thread is preempted just before a write.
const MIN_THROTTLE_DELAY_MS: u64 = 500;

/// Hands out space in the send window of one session.
#[derive(Debug)]
pub(crate) struct Pacer {
    state: Mutex<State>,
    /// Notified when a reservation is dropped.
    released: Notify,
}

impl Pacer {
    pub(crate) fn new() -> Self {
        let now = Instant::now();
        let state = State {
            reserved_bytes: 0,
            recent_bytes: 0,
            decayed_at: now,
            baseline: DelayReading { total_ms: 0, taken_at: now },
            throttled_at: None,
        };
        Self { state: Mutex::new(state), released: Notify::new() }
    }

    /// Records the total time for which brokers have ever delayed this client. Call it at least once per publish;
    /// otherwise short delays from different periods add up and look like throttling.
    pub(crate) fn record_total_delay(&self, total_delay_ms: u64) {
        let mut state = self.state.lock();
        let now = Instant::now();

        let exceeds_threshold = total_delay_ms.saturating_sub(state.baseline.total_ms) >= MIN_THROTTLE_DELAY_MS;
        if exceeds_threshold {
            if !state.is_throttled(now) {
                tracing::warn!("kafka is throttling this client because it exceeds a quota; slowing down");
            }
            state.throttled_at = Some(now);
        }

        // Start a new measurement once this one has detected throttling or has lasted a whole period.
        if exceeds_threshold || now - state.baseline.taken_at >= QUOTA_PERIOD {
            state.baseline = DelayReading { total_ms: total_delay_ms, taken_at: now };
        }
    }

    /// Whether the recorded delays have shown throttling within the last [`THROTTLE_EXPIRY`].
    pub(crate) fn is_throttled(&self) -> bool {
        self.state.lock().is_throttled(Instant::now())
    }

    /// Waits until the send window has space for at least the first record, and reserves space for as many as fit.
    /// `sizes` holds the record sizes.
    ///
    /// Every [`UNTHROTTLED_WAIT`] and at `deadline`, it calls `measure_throttling`, which must take a new reading from
    /// the client. If the broker is not throttling, it ignores the other reservations. Returns `None` if the broker is
    /// still throttling at `deadline`.
    pub(crate) async fn reserve(
        &self,
        sizes: &[usize],
        deadline: Instant,
        measure_throttling: impl Fn() -> bool,
    ) -> Option<Reservation<'_>> {
        let mut next_check = Instant::now() + UNTHROTTLED_WAIT;

        loop {
            // Register before trying, so that a release in between is not missed.
            let released = self.released.notified();
            if let Some(reservation) = self.try_reserve(sizes, WindowMode::Shared) {
                return Some(reservation);
            }

            let timed_out = timeout_at(next_check.min(deadline), released).await.is_err();
            if timed_out {
                next_check = Instant::now() + UNTHROTTLED_WAIT;
                let is_throttled = measure_throttling();
                if !is_throttled {
                    return self.try_reserve(sizes, WindowMode::Own);
                }
            }

            if Instant::now() >= deadline {
                return None;
            }
        }
    }

    /// Records acknowledged bytes, which widen the send window.
    pub(crate) fn record_acknowledged(&self, bytes: usize) {
        self.state.lock().recent_bytes += bytes;
    }

    /// Reserves space for as many of the leading records as fit. Returns `None` if not even the first fits.
    fn try_reserve(&self, sizes: &[usize], mode: WindowMode) -> Option<Reservation<'_>> {
        let mut state = self.state.lock();
        state.decay(Instant::now());
        let window = state.window_bytes();
        let occupied = match mode {
            WindowMode::Shared => state.reserved_bytes,
            WindowMode::Own => 0,
        };

        let mut bytes = 0;
        let mut record_count = 0;
        for size in sizes {
            // An empty window takes a record of any size, which could otherwise never be sent.
            let is_window_empty = occupied + bytes == 0;
            let fits = is_window_empty || occupied + bytes + size <= window;
            if !fits {
                break;
            }
            bytes += size;
            record_count += 1;
        }
        if record_count == 0 {
            return None;
        }

        state.reserved_bytes += bytes;
        Some(Reservation { pacer: self, bytes, record_count })
    }
}

/// Whether a reservation must share the send window with the others.
#[derive(Clone, Copy)]
enum WindowMode {
    Shared,
    Own,
}

/// Space in the send window for the first `record_count` of the records passed to [`Pacer::reserve`]. Dropping the
/// reservation releases the space.
#[derive(Debug)]
pub(crate) struct Reservation<'a> {
    pacer: &'a Pacer,
    bytes: usize,
    pub(crate) record_count: usize,
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.pacer.state.lock().reserved_bytes -= self.bytes;
        self.pacer.released.notify_waiters();
    }
}

#[derive(Debug)]
struct State {
    /// The total size of the current reservations.
    reserved_bytes: usize,
    /// An estimate of the bytes acknowledged in the last [`QUOTA_PERIOD`].
    recent_bytes: usize,
    decayed_at: Instant,
    /// An earlier reading. Throttling is detected from the delay added since then.
    baseline: DelayReading,
    /// When the broker was last seen throttling.
    throttled_at: Option<Instant>,
}

impl State {
    /// Shrinks `recent_bytes` once for each [`DECAY_INTERVAL`] that has passed.
    fn decay(&mut self, now: Instant) {
        while now - self.decayed_at >= DECAY_INTERVAL {
            self.recent_bytes -= self.recent_bytes.div_ceil(DECAY_STEPS);
            // At zero there is nothing left to shrink, so skip the remaining intervals.
            self.decayed_at = if self.recent_bytes == 0 { now } else { self.decayed_at + DECAY_INTERVAL };
        }
    }

    fn window_bytes(&self) -> usize {
        (self.recent_bytes / WINDOW_DIVISOR).max(MIN_WINDOW_BYTES)
    }

    fn is_throttled(&self, now: Instant) -> bool {
        self.throttled_at.is_some_and(|at| now - at < THROTTLE_EXPIRY)
    }
}

/// A reading of the client's cumulative throttle delay.
#[derive(Debug)]
struct DelayReading {
    total_ms: u64,
    taken_at: Instant,
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIZES: [usize; 100] = [64 * 1024; 100];

    fn is_throttled_after(pacer: &Pacer, total_delay_ms: u64) -> bool {
        pacer.record_total_delay(total_delay_ms);
        pacer.is_throttled()
    }

    #[tokio::test(start_paused = true)]
    async fn in_flight_limit_adapts_to_recent_throughput() {
        let pacer = Pacer::new();
        let records = || pacer.try_reserve(&SIZES, WindowMode::Shared).unwrap().record_count;
        assert_eq!(records(), 8);
        pacer.record_acknowledged(16 * 1024 * 1024);
        assert_eq!(records(), 32);
        tokio::time::advance(3 * QUOTA_PERIOD).await;
        assert_eq!(records(), 8);
        assert_eq!(pacer.try_reserve(&[2 * MIN_WINDOW_BYTES; 2], WindowMode::Shared).unwrap().record_count, 1);
    }

    #[tokio::test(start_paused = true)]
    async fn occasional_short_broker_delays_are_not_treated_as_throttling() {
        let pacer = Pacer::new();
        for second in 1..=100 {
            tokio::time::advance(Duration::from_secs(1)).await;
            assert!(!is_throttled_after(&pacer, 20 * second), "after {second} s");
        }
        assert!(is_throttled_after(&pacer, 2_000 + MIN_THROTTLE_DELAY_MS));
    }

    #[tokio::test(start_paused = true)]
    async fn blocked_call_gets_one_window_of_its_own_unless_the_broker_throttles() {
        let pacer = Pacer::new();
        let full = pacer.try_reserve(&SIZES, WindowMode::Shared).unwrap();
        let deadline = || Instant::now() + QUOTA_PERIOD;
        assert!(pacer.reserve(&SIZES, deadline(), || is_throttled_after(&pacer, 2_000)).await.is_none());
        tokio::time::advance(THROTTLE_EXPIRY).await;
        assert_eq!(
            pacer.reserve(&SIZES, deadline(), || is_throttled_after(&pacer, 2_000)).await.unwrap().record_count,
            full.record_count
        );
    }
}
