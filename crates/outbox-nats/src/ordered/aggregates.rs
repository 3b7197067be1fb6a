//! Tracks the aggregates whose next events have not been sent before. Only those may be batched.
//!
//! A batch silently skips a message whose ID the stream's leader remembers, and after a leader change a server can
//! remember the IDs of messages that were never committed. A single-message publish reports that as an error. Events
//! are sent in order, so once one is stored for the first time, its successors are new too.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use outbox_core::Envelope;

/// The age at which an entry expires, because another relay may have sent the aggregate's events by then.
const MAX_AGE: Duration = Duration::from_secs(5);

/// The set is cleared at this size, which costs each aggregate one extra round trip.
const MAX_AGGREGATES: usize = 50_000;

#[derive(Debug, Default)]
pub(crate) struct BatchableAggregates {
    hasher: RandomState,
    /// When each aggregate's last event was stored.
    stored: Mutex<HashMap<u64, Instant>>,
}

impl BatchableAggregates {
    fn stored(&self) -> MutexGuard<'_, HashMap<u64, Instant>> {
        self.stored.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn key(&self, event: &Envelope) -> u64 {
        self.hasher.hash_one((&event.aggregate_type, &event.aggregate_id))
    }

    pub(crate) fn contains(&self, event: &Envelope) -> bool {
        self.stored().get(&self.key(event)).is_some_and(|at| at.elapsed() < MAX_AGE)
    }

    /// Call this before sending, so that a cancelled call also counts as a failure.
    pub(crate) fn remove<'a>(&self, events: impl IntoIterator<Item = &'a Envelope>) {
        let mut stored = self.stored();
        if !stored.is_empty() {
            for event in events {
                stored.remove(&self.key(event));
            }
        }
    }

    pub(crate) fn insert<'a>(&self, events: impl IntoIterator<Item = &'a Envelope>) {
        let (mut stored, now) = (self.stored(), Instant::now());
        if stored.len() >= MAX_AGGREGATES {
            stored.clear();
        }
        stored.extend(events.into_iter().map(|event| (self.key(event), now)));
    }
}
