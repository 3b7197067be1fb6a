//! Tracks which aggregates may be batched: those whose latest event was just stored as new.
//!
//! Batching a resent event could lose it. A batch silently skips a message whose ID the stream's leader has seen, and
//! after a leader change that includes IDs of messages that were never committed. A standalone publish reports an
//! error in that case.
//!
//! This publisher's own resends are [known exactly](super::unacknowledged). Whether another process has sent an event
//! must be inferred: a leader sees an aggregate's events in order, so if one ID is new to it, the later ones are too.
//!
//! That inference holds for one leader only. A batch therefore counts only if no election is announced from the start
//! of the previous call until the batch's acknowledgement. A new leader announces itself before it accepts messages.

use std::hash::{BuildHasher as _, RandomState};
use std::time::{Duration, Instant};

use foldhash::HashMap;
use outbox_core::Envelope;
use parking_lot::Mutex;

/// How long an aggregate stays eligible for batching. After that, another relay may have taken it over and sent its
/// next events.
const MAX_AGE: Duration = Duration::from_secs(5);

/// The maximum number of tracked aggregates. At this size all are forgotten, so each sends its next event alone, which
/// costs one extra round trip.
const MAX_AGGREGATES: usize = 50_000;

#[derive(Debug, Default)]
pub(crate) struct BatchableAggregates {
    hasher: RandomState,
    /// For the hash of each aggregate, the start of the publish call that stored its last event.
    stored: Mutex<HashMap<u64, Instant>>,
}

impl BatchableAggregates {
    fn key(&self, event: &Envelope) -> u64 {
        self.hasher.hash_one((&event.aggregate_type, &event.aggregate_id))
    }

    /// Returns when the last event of this event's aggregate was sent, or `None` if the aggregate may not be batched.
    pub(crate) fn last_sent_at(&self, event: &Envelope) -> Option<Instant> {
        self.stored.lock().get(&self.key(event)).copied().filter(|at| at.elapsed() < MAX_AGE)
    }

    /// Makes the events' aggregates ineligible for batching. Call this before sending, so that they stay ineligible if
    /// the call is cancelled.
    pub(crate) fn remove<'a>(&self, events: impl IntoIterator<Item = &'a Envelope>) {
        let mut stored = self.stored.lock();
        if stored.is_empty() {
            return;
        }

        for event in events {
            stored.remove(&self.key(event));
        }
    }

    /// Makes the events' aggregates eligible for batching. `sent` is the start of the call that stored the events.
    pub(crate) fn insert<'a>(&self, events: impl IntoIterator<Item = &'a Envelope>, sent: Instant) {
        let mut stored = self.stored.lock();
        if stored.len() >= MAX_AGGREGATES {
            stored.clear();
        }
        stored.extend(events.into_iter().map(|event| (self.key(event), sent)));
    }
}
