//! When each event's transaction began and ended, and when its consumer had it, by the event's number.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use tokio::sync::Notify;
use tokio::time::timeout;

use crate::Outcome;

/// Nothing that is measured takes nearly as long.
const PATIENCE: Duration = Duration::from_secs(60);

/// Microseconds since the journal began; 0 is not yet.
#[derive(Debug, Default)]
struct Moments {
    begun: AtomicU64,
    committed: AtomicU64,
    arrived: AtomicU64,
}

#[derive(Debug)]
pub(crate) struct Journal {
    since: Instant,
    events: Vec<Moments>,
    arrival: Notify,
}

impl Journal {
    /// For events with numbers below `total`.
    pub(crate) fn new(total: usize) -> Self {
        let events = (0..total).map(|_| Moments::default()).collect();
        Self { since: Instant::now(), events, arrival: Notify::new() }
    }

    pub(crate) fn len(&self) -> usize {
        self.events.len()
    }

    fn now(&self) -> u64 {
        u64::try_from(self.since.elapsed().as_micros()).unwrap_or(u64::MAX).max(1)
    }

    pub(crate) fn begins(&self, number: usize) {
        self.events[number].begun.store(self.now(), Relaxed);
    }

    pub(crate) fn committed(&self, number: usize) {
        self.events[number].committed.store(self.now(), Relaxed);
    }

    /// A consumer has this payload. The first copy counts.
    pub(crate) fn arrived(&self, payload: &[u8]) {
        if let Some(number) = number(payload) {
            self.record_arrival(number);
        }
    }

    /// Records that the consumer has received an event. Duplicates and unknown numbers are ignored.
    pub(crate) fn record_arrival(&self, number: usize) {
        if let Some(event) = self.events.get(number) {
            let _ = event.arrived.compare_exchange(0, self.now(), Relaxed, Relaxed);
            self.arrival.notify_one();
        }
    }

    /// Waits until the consumer has had all of them.
    pub(crate) async fn all_arrived(&self, numbers: Range<usize>) -> Outcome {
        let missing =
            |among: Range<usize>| self.events[among].iter().filter(|event| event.arrived.load(Relaxed) == 0).count();
        let all = async {
            // All are counted only once the last one is there.
            while missing(numbers.end - 1..numbers.end) > 0 || missing(numbers.clone()) > 0 {
                self.arrival.notified().await;
            }
        };
        let late = |_| format!("{} events did not come within {PATIENCE:?}", missing(numbers.clone())).into();
        timeout(PATIENCE, all).await.map_err(late)
    }

    /// From before the transaction until the consumer has the event: the median, the 99th percentile and the longest, in
    /// milliseconds.
    pub(crate) fn ways(&self, numbers: Range<usize>) -> [f64; 3] {
        self.between(numbers, |event| &event.arrived)
    }

    /// The same of the transactions alone.
    pub(crate) fn transactions(&self, numbers: Range<usize>) -> [f64; 3] {
        self.between(numbers, |event| &event.committed)
    }

    fn between(&self, numbers: Range<usize>, end: impl Fn(&Moments) -> &AtomicU64) -> [f64; 3] {
        let took = |event: &Moments| end(event).load(Relaxed).saturating_sub(event.begun.load(Relaxed));
        percentiles(self.events[numbers].iter().map(took).collect())
    }
}

/// An event's payload: its number first, so that the consumer need not parse the rest.
pub(crate) fn payload(number: usize) -> String {
    format!("{{\"number\":{number}}}")
}

fn number(payload: &[u8]) -> Option<usize> {
    std::str::from_utf8(payload).ok()?.strip_prefix("{\"number\":")?.strip_suffix('}')?.parse().ok()
}

fn percentiles(mut micros: Vec<u64>) -> [f64; 3] {
    micros.sort_unstable();
    let last = micros.len().saturating_sub(1);
    // Microseconds of a minute are far below 2^53, so exact.
    #[allow(clippy::cast_precision_loss)]
    let at = |percent: usize| micros.get(last * percent / 100).map_or(f64::NAN, |micros| *micros as f64 / 1000.0);
    [at(50), at(99), at(100)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_payload_tells_its_number() {
        assert_eq!(number(payload(1234).as_bytes()), Some(1234));
        assert_eq!(number(b"{}"), None);
    }

    #[test]
    fn percentiles_are_those_of_sorted_times() {
        assert_eq!(percentiles((0..=1000).rev().map(|ms| ms * 1000).collect()), [500.0, 990.0, 1000.0]);
        assert_eq!(percentiles(vec![7]), [0.007; 3]);
    }
}
