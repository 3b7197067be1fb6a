//! The deliveries and counters of a memory publisher, and the read-only view that tests assert on.

use std::collections::{HashMap, HashSet};

use bytes::Bytes;
use outbox_core::{ErrorKind, EventId, Headers, PublishError, SendKey};

/// A delivered event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Delivered {
    /// The row ID, which determines order.
    pub id: i64,
    /// The event ID.
    pub event_id: EventId,
    /// The aggregate type.
    pub aggregate_type: String,
    /// The aggregate ID.
    pub aggregate_id: String,
    /// The event type.
    pub event_type: String,
    /// The topic that the event was published to.
    pub topic: String,
    /// The payload.
    pub body: Bytes,
    /// The headers set by the producer.
    pub headers: Headers,
}

#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) delivered: Vec<Delivered>,
    pub(super) seen: HashSet<EventId>,
    pub(super) send_keys: HashSet<SendKey>,
    pub(super) times: HashMap<EventId, usize>,
    pub(super) in_flight: HashMap<(String, String), usize>,
    pub(super) events_in_flight: usize,
    pub(super) most_in_flight: usize,
    pub(super) overlaps: usize,
    pub(super) publishes: u64,
    pub(super) checks: u64,
    pub(super) down: Option<PublishError>,
    pub(super) closed: bool,
}

impl State {
    pub(super) fn refusal(&self) -> Option<PublishError> {
        let closed = || self.closed.then(|| PublishError::new(ErrorKind::Unavailable, "the publisher is closed"));
        self.down.clone().or_else(closed)
    }
}

/// A read-only view of a [`MemoryPublisher`](super::MemoryPublisher)'s state.
#[derive(Debug)]
pub struct PublisherView<'a> {
    pub(super) state: &'a State,
}

impl PublisherView<'_> {
    /// All deliveries, in order.
    #[must_use]
    pub fn delivered(&self) -> &[Delivered] {
        &self.state.delivered
    }

    /// Order violations: events first delivered after a later event of their aggregate. Each pair holds the row IDs of
    /// the later and the earlier event.
    #[must_use]
    pub fn inversions(&self) -> Vec<(i64, i64)> {
        let (mut seen, mut highest) = (HashSet::new(), HashMap::<_, i64>::new());
        let mut inversions = Vec::new();
        for event in self.state.delivered.iter().filter(|event| seen.insert(event.event_id)) {
            let last = highest.entry((&event.aggregate_type, &event.aggregate_id)).or_insert(event.id);
            if event.id < *last {
                inversions.push((*last, event.id));
            }
            *last = event.id.max(*last);
        }
        inversions
    }

    /// The number of duplicate deliveries.
    #[must_use]
    pub fn copies(&self) -> usize {
        self.state.delivered.len() - self.state.seen.len()
    }

    /// The number of times this event was passed to `publish`, regardless of outcome.
    #[must_use]
    pub fn times(&self, event: EventId) -> usize {
        self.state.times.get(&event).copied().unwrap_or(0)
    }

    /// The number of events in publish calls that have not returned.
    #[must_use]
    pub const fn in_flight(&self) -> usize {
        self.state.events_in_flight
    }

    /// The peak value of [`in_flight`](Self::in_flight).
    #[must_use]
    pub const fn most_in_flight(&self) -> usize {
        self.state.most_in_flight
    }

    /// The number of times an event was published while another event of the same aggregate was in flight, in the same
    /// call or in another.
    #[must_use]
    pub const fn overlaps(&self) -> usize {
        self.state.overlaps
    }

    /// The number of `publish` calls with a non-empty batch.
    #[must_use]
    pub const fn publishes(&self) -> u64 {
        self.state.publishes
    }

    /// The number of `check` calls.
    #[must_use]
    pub const fn checks(&self) -> u64 {
        self.state.checks
    }

    /// Whether `close` was called.
    #[must_use]
    pub const fn closed(&self) -> bool {
        self.state.closed
    }
}
