//! The metrics of a route that are more than a single number: counters with labels, and histograms.
//!
//! Event types come from producers, so their labels are limited in number and length. That bounds the memory and the
//! number of time series.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use outbox_core::{DestinationStats, ErrorKind, WakeCause};
use parking_lot::Mutex;

use super::histogram::Histogram;

/// The maximum number of event type labels on a route's failures; the rest use [`OTHER`]. A typical service has a few
/// dozen types, and each adds one series per error kind.
pub const MAX_EVENT_TYPES: usize = 100;

/// Event types that are longer or contain control characters also use [`OTHER`].
const MAX_EVENT_TYPE_BYTES: usize = 100;

/// The fallback event type label.
pub const OTHER: &str = "other";

/// Counts by the name of an error kind, or of a wakeup cause.
pub(crate) type ByKind = BTreeMap<&'static str, u64>;

/// The labelled counters and the histograms of one route.
#[derive(Debug, Default)]
pub(crate) struct Recorded {
    /// Keyed by event type, with at most [`MAX_EVENT_TYPES`] entries plus [`OTHER`].
    failures: Mutex<HashMap<String, ByKind>>,
    /// Dead letters by error kind.
    dead: Mutex<ByKind>,
    /// Wakeups by cause.
    wakeups: Mutex<ByKind>,
    /// The publisher owns these. If several outboxes share the publisher, the counts cover all of them.
    destinations: OnceLock<Vec<Arc<DestinationStats>>>,
    /// The duration of each read of the outbox.
    pub(crate) reads: Histogram,
    /// The duration of each publish call.
    pub(crate) publishes: Histogram,
    /// The time from each event's creation until its delivery.
    pub(crate) deliveries: Histogram,
    /// The time from each read until the last of its events was deleted.
    pub(crate) batches: Histogram,
}

impl Recorded {
    /// Counts a publish failure.
    pub(crate) fn count_failure(&self, event_type: &str, kind: ErrorKind) {
        self.add_failures(event_type, kind.as_str(), 1);
    }

    /// Sets the statistics of the publisher's destinations. Later calls have no effect.
    pub(crate) fn watch_destinations(&self, destinations: &[Arc<DestinationStats>]) {
        self.destinations.get_or_init(|| destinations.to_vec());
    }

    /// The statistics of each destination of a fan-out; empty for other routes.
    pub(crate) fn destinations(&self) -> &[Arc<DestinationStats>] {
        self.destinations.get().map(Vec::as_slice).unwrap_or_default()
    }

    /// Adds the counts of `other`.
    #[cfg(feature = "postgres")]
    pub(crate) fn absorb(&self, other: &Self) {
        for (event_type, kinds) in other.failures() {
            for (kind, count) in kinds {
                self.add_failures(&event_type, kind, count);
            }
        }

        for (kind, count) in other.dead() {
            *self.dead.lock().entry(kind).or_default() += count;
        }
        for (cause, count) in other.wakeups() {
            *self.wakeups.lock().entry(cause).or_default() += count;
        }

        self.reads.absorb(&other.reads);
        self.publishes.absorb(&other.publishes);
        self.deliveries.absorb(&other.deliveries);
        self.batches.absorb(&other.batches);
    }

    fn add_failures(&self, event_type: &str, kind: &'static str, count: u64) {
        let mut failures = self.failures.lock();

        let is_known = failures.contains_key(event_type);
        let is_valid_label = event_type.len() <= MAX_EVENT_TYPE_BYTES && !event_type.contains(char::is_control);
        let has_room = failures.len() < MAX_EVENT_TYPES;
        let label = if is_known || (is_valid_label && has_room) { event_type } else { OTHER };

        // Try `get_mut` first, because `entry` would allocate a key even if the label exists.
        let kinds = match failures.get_mut(label) {
            Some(kinds) => kinds,
            None => failures.entry(label.to_owned()).or_default(),
        };
        *kinds.entry(kind).or_default() += count;
    }

    /// Counts a dead letter.
    pub(crate) fn count_dead_letter(&self, kind: &'static str) {
        *self.dead.lock().entry(kind).or_default() += 1;
    }

    /// Counts a wakeup of the idle route.
    pub(crate) fn count_wakeup(&self, cause: WakeCause) {
        *self.wakeups.lock().entry(cause.as_str()).or_default() += 1;
    }

    pub(crate) fn observe_read_latency(&self, took: Duration) {
        self.reads.observe(took);
    }

    pub(crate) fn observe_publish_latency(&self, took: Duration) {
        self.publishes.observe(took);
    }

    /// Records the time since a delivered event was created. Negative values caused by clock skew count as zero.
    pub(crate) fn observe_delivery_latency(&self, created_at: SystemTime) {
        self.deliveries.observe(SystemTime::now().duration_since(created_at).unwrap_or_default());
    }

    /// Returns the failures of each event type, sorted by type.
    pub(crate) fn failures(&self) -> Vec<(String, ByKind)> {
        let mut failures: Vec<_> =
            self.failures.lock().iter().map(|(name, kinds)| (name.clone(), kinds.clone())).collect();
        failures.sort_unstable_by(|(one, _), (other, _)| one.cmp(other));
        failures
    }

    /// Returns the failures of all event types together.
    pub(crate) fn failures_by_kind(&self) -> ByKind {
        let mut totals = ByKind::new();
        for (&kind, count) in self.failures.lock().values().flatten() {
            *totals.entry(kind).or_default() += count;
        }
        totals
    }

    pub(crate) fn dead(&self) -> ByKind {
        self.dead.lock().clone()
    }

    pub(crate) fn wakeups(&self) -> ByKind {
        self.wakeups.lock().clone()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use tokio::time::Instant;

    use super::*;
    use crate::telemetry::{BatchTimer, LiveCounters};

    #[test]
    fn event_type_label_cardinality_is_bounded() {
        let recorded = Recorded::default();
        for n in 0..10_000 {
            recorded.count_failure(&format!("type {n}"), ErrorKind::Failed);
        }
        recorded.count_failure(&"x".repeat(MAX_EVENT_TYPE_BYTES + 1), ErrorKind::Rejected);
        recorded.count_failure("a\nb", ErrorKind::Rejected);
        recorded.count_failure("type 3", ErrorKind::Rejected);
        let failures: HashMap<_, _> = recorded.failures().into_iter().collect();
        assert_eq!(failures.len(), MAX_EVENT_TYPES + 1);
        assert_eq!(failures[OTHER], BTreeMap::from([("failed", 9_900), ("rejected", 2)]));
        assert_eq!(failures["type 3"], BTreeMap::from([("failed", 1), ("rejected", 1)]));
    }

    #[test]
    fn batch_duration_is_measured_until_its_last_event_is_settled() {
        let (counters, now) = (Arc::<LiveCounters>::default(), Instant::now());
        let timer = Some(BatchTimer::begin(&counters, now));
        BatchTimer::record_settle(timer.as_ref(), now + Duration::from_secs(2));
        BatchTimer::record_settle(timer.as_ref(), now + Duration::from_secs(7));
        let last = timer.clone();
        drop(timer);
        assert_eq!(counters.recorded.batches.snapshot().count(), 0, "one event of the batch is still pending");
        drop(last);
        let batches = counters.recorded.batches.snapshot();
        assert_eq!((batches.count(), batches.sum), (1, Duration::from_secs(7)));
        drop(BatchTimer::begin(&counters, now));
        assert_eq!(counters.recorded.batches.snapshot().count(), 1, "nothing was settled");
    }
}
