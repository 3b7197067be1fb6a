//! An event in the relay's memory.

use std::sync::Arc;
use std::time::Duration;

use outbox_core::{Change, Claimed, Envelope, Retrying, WriteBack};
use tokio::time::Instant;

use crate::RouteConfig;
use crate::telemetry::BatchTimer;

/// An event that was the only one in flight during this many consecutive crashes is not sent again.
pub(super) const MAX_CRASHES: u32 = 3;

/// An event that is not settled yet. It is boxed because it moves between several lists.
pub(super) type Pending = Box<Event>;

#[derive(Debug)]
pub(super) struct Event {
    pub(super) envelope: Envelope,
    /// The store's hash of the aggregate.
    pub(super) store_key: u64,
    /// The queue key: `store_key`, or the row ID on an unordered route.
    pub(super) key: u64,
    pub(super) bucket: u16,
    pub(super) attempts: u32,
    pub(super) crashes: u32,
    /// Whether `crashes` includes a crash counted in advance for the current publish, to be undone when the publish
    /// returns.
    pub(super) marked: bool,
    /// The event has failed permanently and holds back its aggregate until an operator acts.
    pub(super) blocked: bool,
    /// The event may have a row in `retries`, which must be deleted with it.
    pub(super) retried: bool,
    pub(super) not_before: Option<Instant>,
    /// When to retry after a failure that used no attempt. Unlike `not_before`, this is not stored in the database.
    pub(super) backoff_until: Option<Instant>,
    /// The sequence number of the event's latest publish call.
    pub(super) call: u64,
    /// Whether an ambiguous failure of the event's latest publish call uses an attempt.
    pub(super) may_blame: bool,
    /// The topic in whose concurrency limit the event's current request is counted.
    pub(super) slot: Option<Arc<str>>,
    /// Consecutive lost acknowledgements.
    lost_acks: u8,
    /// The event was already suspected of breaking the connection, and then lost its acknowledgement while probing a
    /// paused topic. It is now published alone even though its topic is paused.
    pub(super) failed_probe: bool,
    /// The event needs its own batch, because the publisher panicked on a batch that contained it.
    pub(super) panicked: bool,
    /// The event has failed in a way that can pause its topic, so other events are preferred for probing that topic.
    pub(super) paused_topic: bool,
    /// Why the row cannot be published.
    pub(super) defect: Option<String>,
    pub(super) bytes: usize,
    /// Measures the batch duration metric for the read that returned this event. A failed attempt clears it, so that
    /// retry delays are not included.
    pub(super) timer: Option<Arc<BatchTimer>>,
}

/// Adds a stored delay to `now`, capping values that would overflow the clock.
pub(super) fn due_at(due_in: Duration, now: Instant) -> Instant {
    now + due_in.min(RouteConfig::MAX_DURATION)
}

/// Returns when an event with this retry row is due. For a blocked event this is far in the future, and is reset once
/// the relay sees that an operator has unblocked it.
pub(super) fn not_before(retrying: &Retrying, now: Instant) -> Option<Instant> {
    if retrying.blocked {
        return Some(due_at(Duration::MAX, now));
    }
    // An event that has crashed too many relays fails permanently without being sent, so its retry delay is skipped.
    let waits = !retrying.due_in.is_zero() && retrying.crashes < MAX_CRASHES;
    waits.then(|| due_at(retrying.due_in, now))
}

impl Event {
    pub(super) fn new(claimed: Claimed, key: u64, now: Instant) -> Pending {
        let retrying = claimed.retrying;
        Box::new(Self {
            bytes: claimed.envelope.bytes(),
            envelope: claimed.envelope,
            store_key: claimed.key,
            key,
            bucket: claimed.bucket,
            attempts: retrying.map_or(0, |retrying| retrying.attempts),
            crashes: retrying.map_or(0, |retrying| retrying.crashes),
            marked: false,
            blocked: retrying.is_some_and(|retrying| retrying.blocked),
            retried: retrying.is_some(),
            not_before: retrying.and_then(|retrying| not_before(&retrying, now)),
            backoff_until: None,
            call: 0,
            may_blame: false,
            slot: None,
            lost_acks: 0,
            failed_probe: false,
            panicked: false,
            paused_topic: false,
            defect: claimed.defect,
            timer: None,
        })
    }

    pub(super) fn id(&self) -> i64 {
        self.envelope.id
    }

    /// A *suspect* lost two acknowledgements in a row, so it may be what breaks the connection.
    pub(super) fn is_suspect(&self) -> bool {
        self.lost_acks >= 2
    }

    pub(super) fn lose_ack(&mut self, was_topic_probe: bool) {
        self.failed_probe |= was_topic_probe && self.is_suspect();
        self.lost_acks = self.lost_acks.saturating_add(1);
    }

    pub(super) fn clear_suspicion(&mut self) {
        (self.lost_acks, self.failed_probe) = (0, false);
    }

    /// Whether the event may follow its predecessor in the same batch.
    pub(super) fn may_follow(&self) -> bool {
        self.not_before.is_none() && self.defect.is_none() && !self.panicked && !self.is_suspect() && self.crashes == 0
    }

    pub(super) fn write_back(&self, kind: &'static str, error: String, change: Change) -> WriteBack {
        let Self { bucket, attempts, crashes, .. } = *self;
        WriteBack { id: self.id(), event_id: self.envelope.event_id, bucket, attempts, crashes, kind, error, change }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn huge_delay_is_clamped_to_the_maximum_duration() {
        let now = Instant::now();
        assert_eq!(due_at(Duration::MAX, now), now + RouteConfig::MAX_DURATION);
        assert_eq!(due_at(Duration::ZERO, now), now);
    }
}
