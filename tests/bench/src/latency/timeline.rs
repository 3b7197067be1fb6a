//! Timestamps of each event's transaction and of its arrival at the consumer, indexed by event number.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use tokio::sync::Notify;
use tokio::time::timeout;

use crate::Outcome;

/// The time to wait for events, far above any measured latency.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The timestamps of one event, in microseconds since recording began. 0 means not yet recorded.
#[derive(Debug, Default)]
struct Timestamps {
    started: AtomicU64,
    committed: AtomicU64,
    arrived: AtomicU64,
}

#[derive(Debug)]
pub(crate) struct Timeline {
    origin: Instant,
    events: Vec<Timestamps>,
    arrival: Notify,
}

impl Timeline {
    /// Allocates timestamps for the event numbers `0..total`.
    pub(crate) fn new(total: usize) -> Self {
        let events = (0..total).map(|_| Timestamps::default()).collect();
        Self { origin: Instant::now(), events, arrival: Notify::new() }
    }

    /// Creates a timeline for the arrivals of the same events at another destination.
    pub(crate) fn sibling(&self) -> Self {
        Self { origin: self.origin, ..Self::new(self.len()) }
    }

    /// Takes the events' start times from the timeline of which this is a [`sibling`](Self::sibling).
    pub(crate) fn copy_starts(&self, from: &Self) {
        for (own, other) in self.events.iter().zip(&from.events) {
            own.started.store(other.started.load(Relaxed), Relaxed);
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.events.len()
    }

    fn now(&self) -> u64 {
        u64::try_from(self.origin.elapsed().as_micros()).unwrap_or(u64::MAX).max(1)
    }

    pub(crate) fn record_start(&self, number: usize) {
        self.events[number].started.store(self.now(), Relaxed);
    }

    pub(crate) fn record_commit(&self, number: usize) {
        self.events[number].committed.store(self.now(), Relaxed);
    }

    /// Records the arrival of the event whose number is in `payload`.
    pub(crate) fn record_payload(&self, payload: &[u8]) {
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

    /// Waits until the consumer has received all of the given events.
    pub(crate) async fn wait_for_arrivals(&self, numbers: Range<usize>) -> Outcome {
        let missing =
            |range: Range<usize>| self.events[range].iter().filter(|event| event.arrived.load(Relaxed) == 0).count();
        let all = async {
            // Check the last event first, to avoid scanning the whole range after every arrival.
            while missing(numbers.end - 1..numbers.end) > 0 || missing(numbers.clone()) > 0 {
                self.arrival.notified().await;
            }
        };
        let timed_out = |_| format!("{} events did not arrive within {TIMEOUT:?}", missing(numbers.clone())).into();
        timeout(TIMEOUT, all).await.map_err(timed_out)
    }

    /// Returns the median, 99th percentile and maximum time from an event's start to its arrival, in milliseconds.
    pub(crate) fn latency_percentiles(&self, numbers: Range<usize>) -> [f64; 3] {
        self.percentiles_until(numbers, |event| &event.arrived)
    }

    /// Returns the median, 99th percentile and maximum transaction duration, in milliseconds.
    pub(crate) fn transaction_percentiles(&self, numbers: Range<usize>) -> [f64; 3] {
        self.percentiles_until(numbers, |event| &event.committed)
    }

    fn percentiles_until(&self, numbers: Range<usize>, end: impl Fn(&Timestamps) -> &AtomicU64) -> [f64; 3] {
        let elapsed = |event: &Timestamps| end(event).load(Relaxed).saturating_sub(event.started.load(Relaxed));
        percentiles(self.events[numbers].iter().map(elapsed).collect())
    }
}

/// Builds a payload from which the consumer can read the event number without a JSON parser.
pub(crate) fn payload(number: usize) -> String {
    format!("{{\"number\":{number}}}")
}

fn number(payload: &[u8]) -> Option<usize> {
    std::str::from_utf8(payload).ok()?.strip_prefix("{\"number\":")?.strip_suffix('}')?.parse().ok()
}

fn percentiles(mut micros: Vec<u64>) -> [f64; 3] {
    micros.sort_unstable();
    let last = micros.len().saturating_sub(1);
    // The durations are far below 2^53 microseconds, so the cast is exact.
    #[allow(clippy::cast_precision_loss)]
    let at = |percent: usize| micros.get(last * percent / 100).map_or(f64::NAN, |micros| *micros as f64 / 1000.0);
    [at(50), at(99), at(100)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_number_is_parsed_from_payload() {
        assert_eq!(number(payload(1234).as_bytes()), Some(1234));
        assert_eq!(number(b"{}"), None);
    }

    #[test]
    fn percentiles_are_computed_from_unsorted_durations() {
        assert_eq!(percentiles((0..=1000).rev().map(|ms| ms * 1000).collect()), [500.0, 990.0, 1000.0]);
        assert_eq!(percentiles(vec![7]), [0.007; 3]);
    }
}
