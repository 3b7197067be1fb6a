//! Tracks the events that were sent in a batch and not acknowledged, so that they are never batched again.
//!
//! A former leader can keep their IDs without having stored them. If it is re-elected, it skips them in a batch and
//! still counts them as stored, even if another leader has stored their predecessors as new in the meantime.

use std::collections::HashSet;

use outbox_core::{Envelope, SendKey};
use parking_lot::Mutex;

/// The set is cleared at this size, which is twice the relay's largest window. Only events that never return, because
/// they were deleted or another relay took them over, accumulate.
const MAX_EVENTS: usize = 200_000;

#[derive(Debug, Default)]
pub(crate) struct UnacknowledgedEvents(Mutex<HashSet<SendKey>>);

impl UnacknowledgedEvents {
    pub(crate) fn contains(&self, event: &Envelope) -> bool {
        let ids = self.0.lock();
        !ids.is_empty() && ids.contains(&key(event))
    }

    /// Call this before sending, so that the events are remembered if the call is cancelled.
    pub(crate) fn insert<'a>(&self, events: impl Iterator<Item = &'a Envelope>) {
        let mut ids = self.0.lock();
        if ids.len() >= MAX_EVENTS {
            ids.clear();
        }
        ids.extend(events.map(key));
    }

    pub(crate) fn remove<'a>(&self, events: impl Iterator<Item = &'a Envelope>) {
        let mut ids = self.0.lock();
        if ids.is_empty() {
            return;
        }

        for event in events {
            ids.remove(&key(event));
        }
    }
}

/// Identifies a send, which an event ID does not. The subject is left out, because it follows from the event.
fn key(event: &Envelope) -> SendKey {
    event.send_key("")
}
