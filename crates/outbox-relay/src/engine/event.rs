//! An event in the relay's memory.

use std::sync::Arc;
use std::time::Duration;

use outbox_core::{Change, Claimed, Envelope, Retrying, WriteBack};
use tokio::time::Instant;

use super::suspicion::Suspicion;
use crate::RouteConfig;
use crate::telemetry::BatchTimer;

/// The error kind stored for an event that is suspected of crashing the relay, and for its dead letter if it keeps
/// doing so.
pub(super) const KIND_CRASH: &str = "crash";

/// An event that was the only one in flight during this many consecutive crashes is not sent again.
pub(super) const MAX_CRASHES: u32 = 3;

/// A stored due time that differs from the one in memory by less than this counts as unchanged. Database latency causes
/// such differences.
const DUE_TOLERANCE: Duration = Duration::from_millis(500);

/// Events are boxed, because they move between several lists.
pub(super) type BoxedEvent = Box<Event>;

/// A row of the outbox, with the state of its delivery.
#[derive(Debug)]
pub(super) struct Event {
    pub(super) envelope: Envelope,
    /// The store's hash of the event's aggregate.
    pub(super) aggregate: u64,
    pub(super) key: Key,
    pub(super) bucket: u16,
    /// The number of attempts that have failed.
    pub(super) attempts: u32,
    /// The number of consecutive relay crashes that are attributed to this event.
    pub(super) crashes: u32,
    /// Whether `crashes` includes a *crash marker*: a crash that was stored in advance for the current publish, in case
    /// the event crashes the relay. It is undone when the publish returns.
    pub(super) has_crash_marker: bool,
    /// The event has failed permanently and holds back its aggregate until an operator acts.
    pub(super) blocked: bool,
    /// The event may have a row in `retries`, which must be deleted with it.
    pub(super) has_retry_row: bool,
    /// When the stored retry delay ends.
    pub(super) not_before: Option<Instant>,
    /// When to retry after a failure that used no attempt. Unlike `not_before`, this is not stored in the database.
    pub(super) backoff_until: Option<Instant>,
    pub(super) call: Call,
    pub(super) suspicion: Suspicion,
    /// Why the row cannot be published.
    pub(super) defect: Option<String>,
    pub(super) bytes: usize,
    /// Measures the batch duration metric for the read that returned this event. A failed attempt clears it, so that
    /// retry delays are not included.
    pub(super) timer: Option<Arc<BatchTimer>>,
}

impl Event {
    pub(super) fn new(claimed: Claimed, key: Key, now: Instant) -> BoxedEvent {
        let retrying = claimed.retrying;

        Box::new(Self {
            bytes: claimed.envelope.bytes(),
            envelope: claimed.envelope,
            aggregate: claimed.key,
            key,
            bucket: claimed.bucket,
            attempts: retrying.map_or(0, |retrying| retrying.attempts),
            crashes: retrying.map_or(0, |retrying| retrying.crashes),
            has_crash_marker: false,
            blocked: retrying.is_some_and(|retrying| retrying.blocked),
            has_retry_row: retrying.is_some(),
            not_before: retrying.and_then(|retrying| due_time_of(&retrying, now)),
            backoff_until: None,
            call: Call::default(),
            suspicion: Suspicion::default(),
            defect: claimed.defect,
            timer: None,
        })
    }

    pub(super) fn id(&self) -> i64 {
        self.envelope.id
    }

    /// Adopts the event's retry row, which an operator may have changed. `None` means that the row was removed.
    pub(super) fn apply_retry_row(&mut self, retrying: Option<Retrying>, now: Instant) {
        let is_blocked = retrying.is_some_and(|retrying| retrying.blocked);
        let due = retrying.and_then(|retrying| due_time_of(&retrying, now));

        // Keep the due time in memory unless it has really changed. For an event that stays blocked, it is only a
        // placeholder far in the future, so it is kept too.
        let has_moved = match (self.not_before, due) {
            (Some(old), Some(new)) => old.max(new) - old.min(new) > DUE_TOLERANCE,
            _ => true,
        };
        if is_blocked != self.blocked || (has_moved && !is_blocked) {
            self.not_before = due;
        }

        self.attempts = retrying.map_or(0, |retrying| retrying.attempts);
        self.crashes = retrying.map_or(0, |retrying| retrying.crashes);
        self.blocked = is_blocked;
    }

    /// Holds the event back until an operator acts.
    pub(super) fn block(&mut self, now: Instant) {
        self.blocked = true;
        self.not_before = Some(never_due(now));
    }

    /// Counts a crash in advance, once its marker has been stored.
    pub(super) fn mark_crash(&mut self) {
        self.crashes += 1;
        self.has_crash_marker = true;
        self.has_retry_row = true;
    }

    /// Resets the crash count, because the relay has survived the event.
    pub(super) fn reset_crashes(&mut self) {
        self.crashes = 0;
        self.has_crash_marker = false;
    }

    /// Whether the event's latest delay is for a failure that used no attempt, so that the store still shows it as due.
    pub(super) fn has_unstored_delay(&self) -> bool {
        // `None` is less than any instant.
        self.backoff_until > self.not_before
    }

    /// Whether the event has had a failure that used no attempt, since it was read.
    pub(super) fn has_failed_without_attempt(&self) -> bool {
        self.backoff_until.is_some()
    }

    /// Whether the event may follow its predecessor in the same batch.
    pub(super) fn may_follow_in_batch(&self) -> bool {
        self.not_before.is_none() && self.defect.is_none() && self.suspicion.allows_batching() && self.crashes == 0
    }

    pub(super) fn write_back(&self, kind: &'static str, error: String, change: Change) -> WriteBack {
        let Self { bucket, attempts, crashes, .. } = *self;
        WriteBack { id: self.id(), event_id: self.envelope.event_id, bucket, attempts, crashes, kind, error, change }
    }

    /// The write-back that resets the event's stored crash count, and thereby undoes a crash marker.
    pub(super) fn crash_marker_undo(&self) -> WriteBack {
        self.write_back(KIND_CRASH, String::new(), Change::Acquit)
    }
}

/// The unit of order: the events of one key are published one after another.
///
/// On an ordered route, each aggregate is a key. On an unordered route, each event is a key of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Key(u64);

impl Key {
    /// The key that an aggregate has on an ordered route. On an unordered route, no event has this key.
    pub(super) const fn of_aggregate(aggregate: u64) -> Self {
        Self(aggregate)
    }

    /// The key that an event has on an unordered route.
    pub(super) const fn of_row(id: i64) -> Self {
        Self(id.cast_unsigned())
    }

    /// The inverse of [`of_aggregate`](Self::of_aggregate). On an unordered route, no event has this aggregate.
    pub(super) const fn as_aggregate(self) -> u64 {
        self.0
    }
}

/// The latest publish call that contained an event.
#[derive(Debug, Default)]
pub(super) struct Call {
    /// Its sequence number.
    pub(super) number: u64,
    /// Whether an ambiguous failure of this call, such as a timeout, is the event's fault and uses one of its attempts.
    pub(super) blame_on_failure: bool,
    /// The topic in whose concurrency limit the call is counted. Only the call's first event has it.
    pub(super) slot_topic: Option<Arc<str>>,
}

/// Adds a stored delay to `now`, capping values that would overflow the clock.
pub(super) fn due_at(due_in: Duration, now: Instant) -> Instant {
    now + due_in.min(RouteConfig::MAX_DURATION)
}

/// The due time of a blocked event, which is far in the future.
fn never_due(now: Instant) -> Instant {
    due_at(Duration::MAX, now)
}

/// Returns when an event with this retry row is due, or `None` if it is due now. For a blocked event this is far in the
/// future, and is reset once the relay sees that an operator has unblocked it.
fn due_time_of(retrying: &Retrying, now: Instant) -> Option<Instant> {
    if retrying.blocked {
        return Some(never_due(now));
    }

    // An event that has crashed too many relays fails permanently without being sent, so its retry delay is skipped.
    if retrying.due_in.is_zero() || retrying.crashes >= MAX_CRASHES {
        return None;
    }

    Some(due_at(retrying.due_in, now))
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
