//! An event in the relay's memory, with the state of its delivery.
//!
//! A failure that is the event's fault uses an attempt. It is stored in the event's *retry row* in the database, with
//! the time of the next attempt. Other failures, such as a refusal because too many requests are in flight, use no
//! attempt and are not stored. The event then only backs off in memory.
//!
//! An event without attempts left may be *blocked*. It waits for its next try as for any retry, but stays marked as
//! blocked. If it has failed permanently, that wait has no end.
//!
//! The retry row also counts the crashes of relays that were sending the event. A crash marker raises that count, and a
//! relay that survives resets it.

use std::sync::Arc;
use std::time::Duration;

use outbox_core::{BlockReason, Change, Claimed, Envelope, Retrying, WriteBack};
use tokio::time::Instant;

use super::suspicion::Suspicion;
use crate::telemetry::BatchTimer;
use crate::{Ordering, RouteConfig};

/// The error kind stored for an event that is suspected of crashing the relay, and for its dead letter if it keeps
/// doing so.
pub(super) const KIND_CRASH: &str = "crash";

/// An event that was the only one in flight during this many consecutive crashes is not sent again.
pub(super) const MAX_CRASHES: u32 = 3;

/// A stored due time that differs from the one in memory by less than this counts as unchanged. Database latency causes
/// such differences, and adopting each would add the event to the queue's list of delays once more.
const DUE_TOLERANCE: Duration = Duration::from_millis(500);

/// Stands in for the retry row of an event that has none.
const NEVER_FAILED: Retrying = Retrying { attempts: 0, crashes: 0, blocked: None, due_in: Duration::ZERO };

/// Events are boxed, because they move between several lists.
pub(super) type BoxedEvent = Box<Event>;

/// Identifies an aggregate: the store's hash of its type and ID.
pub(super) type AggregateHash = u64;

/// A row of the outbox, with the state of its delivery.
#[derive(Debug)]
pub(super) struct Event {
    // What the event is.
    pub(super) envelope: Envelope,
    pub(super) aggregate: AggregateHash,
    pub(super) key: Key,
    /// The partition of the route's events to which the aggregate belongs. Relays own whole buckets.
    pub(super) bucket: u16,
    /// The size of the envelope, which counts against the memory limits.
    pub(super) bytes: usize,
    /// Why the row cannot be published, if it is invalid.
    pub(super) defect: Option<String>,

    // What its retry row says.
    /// The event may have a retry row, which must be deleted with it.
    pub(super) has_retry_row: bool,
    /// The number of attempts that have been used.
    pub(super) attempts: u32,
    /// When the next attempt is due, or `None` for at once. It is also set, in memory only, if a crash marker could not
    /// be stored.
    pub(super) not_before: Option<Instant>,
    /// Why the event is blocked, if it is. This stays set while the event is tried again.
    pub(super) blocked: Option<BlockReason>,
    /// The number of consecutive relay crashes that are attributed to this event.
    pub(super) crashes: u32,
    /// Whether `crashes` includes a crash marker for the current publish.
    pub(super) has_crash_marker: bool,

    // What is known only in memory.
    /// When to retry after the latest failure that used no attempt, or when a blocked event may next ask for its turn.
    pub(super) backoff_until: Option<Instant>,
    /// Signs that the event breaks the connection, makes the publisher panic or is refused by its topic.
    pub(super) suspicion: Suspicion,
    pub(super) call: LatestCall,
    /// Measures the batch duration metric for the read that returned this event. A failed attempt clears it, so that
    /// retry delays are not included.
    pub(super) timer: Option<Arc<BatchTimer>>,
}

impl Event {
    pub(super) fn new(claimed: Claimed, key: Key, now: Instant) -> BoxedEvent {
        let aggregate = aggregate_of(&claimed);
        let bytes = claimed.envelope.bytes();
        let retry_row = claimed.retrying.unwrap_or(NEVER_FAILED);

        Box::new(Self {
            envelope: claimed.envelope,
            aggregate,
            key,
            bucket: claimed.bucket,
            bytes,
            defect: claimed.defect,

            has_retry_row: claimed.retrying.is_some(),
            attempts: retry_row.attempts,
            not_before: not_before_of(&retry_row, now),
            blocked: retry_row.blocked,
            crashes: retry_row.crashes,
            has_crash_marker: false,

            backoff_until: None,
            suspicion: Suspicion::default(),
            call: LatestCall::default(),
            timer: None,
        })
    }

    pub(super) fn id(&self) -> i64 {
        self.envelope.id
    }

    /// Adopts the event's retry row, which an operator may have changed. `None` means that the row was removed.
    pub(super) fn apply_retry_row(&mut self, retry_row: Option<Retrying>, now: Instant) {
        let stored = retry_row.unwrap_or(NEVER_FAILED);
        let stored_due = not_before_of(&stored, now);

        // The due time of an event that waits for an operator is only a placeholder far in the future.
        let still_awaits_operator = self.awaits_operator() && self.blocked == stored.blocked;
        let is_unchanged = self.blocked == stored.blocked && is_about_equal(self.not_before, stored_due);
        if !still_awaits_operator && !is_unchanged {
            self.not_before = stored_due;
        }

        self.attempts = stored.attempts;
        self.crashes = stored.crashes;
        self.blocked = stored.blocked;
    }

    /// Holds the event back until its next try, after `delay`. If it has failed permanently, there is none.
    pub(super) fn block(&mut self, reason: BlockReason, delay: Duration, now: Instant) {
        self.blocked = Some(reason);
        self.not_before = Some(match reason {
            BlockReason::Exhausted => due_at(delay, now),
            BlockReason::Permanent => far_future(now),
        });
    }

    pub(super) fn is_blocked(&self) -> bool {
        self.blocked.is_some()
    }

    /// Whether the event is blocked, and is not tried again unless an operator acts.
    pub(super) fn awaits_operator(&self) -> bool {
        self.blocked == Some(BlockReason::Permanent)
    }

    /// Whether the event's aggregate is only a placeholder, which unrelated events can share. It is never blocked.
    pub(super) fn has_unknown_aggregate(&self) -> bool {
        outbox_core::unstable::has_unknown_aggregate(&self.envelope, self.defect.is_some())
    }

    /// Counts a crash in advance, once its marker has been stored.
    pub(super) fn mark_crash(&mut self) {
        self.crashes += 1;
        self.has_crash_marker = true;
        self.has_retry_row = true;
    }

    /// Resets the crash count in memory, because the relay has survived the event.
    pub(super) fn reset_crashes(&mut self) {
        self.crashes = 0;
        self.has_crash_marker = false;
    }

    /// The later of `not_before` and `backoff_until`, or `None` if neither is set.
    pub(super) fn due(&self) -> Option<Instant> {
        // `None` is less than any instant.
        self.not_before.max(self.backoff_until)
    }

    /// Whether the backoff in memory ends after `not_before`. The store then shows the event as due too early.
    pub(super) fn has_unstored_delay(&self) -> bool {
        match (self.backoff_until, self.not_before) {
            (Some(backoff_until), Some(not_before)) => backoff_until > not_before,
            (Some(_), None) => true,
            (None, _) => false,
        }
    }

    /// Whether the event has had a failure that used no attempt, since it was read.
    pub(super) fn has_failed_without_attempt(&self) -> bool {
        self.backoff_until.is_some()
    }

    /// Whether the event may follow its predecessor in the same batch. It must be valid, under no suspicion that rules
    /// out batching, not blocked and without a due time. `backoff_until` is ignored: it delays only a key's first event.
    pub(super) fn may_follow_in_batch(&self) -> bool {
        let has_own_schedule = self.not_before.is_some() || self.is_blocked();
        !has_own_schedule && self.defect.is_none() && self.suspicion.allows_batching() && self.crashes == 0
    }

    /// Builds a write-back with the event's counts and its latest error.
    pub(super) fn to_write_back(&self, error_kind: &'static str, error: String, change: Change) -> WriteBack {
        WriteBack {
            id: self.id(),
            event_id: self.envelope.event_id,
            bucket: self.bucket,
            attempts: self.attempts,
            crashes: self.crashes,
            kind: error_kind,
            error,
            change,
        }
    }

    /// Builds the write-back that undoes a crash marker. `Change::Acquit` resets the stored crash count.
    pub(super) fn crash_marker_undo(&self) -> WriteBack {
        // Every write-back has an error text, but this one reports no error.
        self.to_write_back(KIND_CRASH, String::new(), Change::Acquit)
    }
}

/// The unit of order: the events of one key are published one after another.
///
/// On an ordered route, each aggregate is a key. On an unordered route, each event is a key of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Key(u64);

impl Key {
    /// The key that an event from the store has on a route with this ordering.
    pub(super) fn of_claimed(claimed: &Claimed, ordering: Ordering) -> Self {
        if ordering == Ordering::Aggregate {
            Self::of_aggregate(aggregate_of(claimed))
        } else {
            Self::of_row(claimed.envelope.id)
        }
    }

    /// The key that an aggregate has on an ordered route.
    pub(super) const fn of_aggregate(aggregate: AggregateHash) -> Self {
        Self(aggregate)
    }

    /// The key that an event has on an unordered route.
    const fn of_row(id: i64) -> Self {
        Self(id.cast_unsigned())
    }

    /// The aggregate that this key stands for, or `None` on an unordered route.
    pub(super) fn aggregate(self, ordering: Ordering) -> Option<AggregateHash> {
        (ordering == Ordering::Aggregate).then_some(self.0)
    }
}

/// An event's part in the latest publish call that contained it.
#[derive(Debug, Default)]
pub(super) struct LatestCall {
    /// The call's sequence number.
    pub(super) number: u64,
    /// When the call started. The queue clears it when the event returns.
    pub(super) started_at: Option<Instant>,
    /// Whether an ambiguous failure, such as a timeout, counts as this event's fault and uses one of its attempts.
    pub(super) blame_on_failure: bool,
    /// The topic whose slot the call holds. Only the call's first event records it, so that the slot is released once.
    pub(super) slot_topic: Option<Arc<str>>,
}

/// The aggregate of an event from the store. The store calls it the `key`, even on an unordered route.
pub(super) fn aggregate_of(claimed: &Claimed) -> AggregateHash {
    claimed.key
}

/// Adds a stored delay to `now`, capping values that would overflow the clock.
pub(super) fn due_at(due_in: Duration, now: Instant) -> Instant {
    now + due_in.min(RouteConfig::MAX_DURATION)
}

/// The due time of an event that waits for an operator. It is replaced once the relay sees that the event is unblocked.
fn far_future(now: Instant) -> Instant {
    due_at(Duration::MAX, now)
}

/// The value of [`Event::not_before`] for an event with this retry row. `None` means that it is due now.
fn not_before_of(retry_row: &Retrying, now: Instant) -> Option<Instant> {
    if retry_row.blocked == Some(BlockReason::Permanent) {
        return Some(far_future(now));
    }

    // An event that has crashed too many relays fails permanently without being sent, so its retry delay is skipped.
    if retry_row.due_in.is_zero() || retry_row.crashes >= MAX_CRASHES {
        return None;
    }

    Some(due_at(retry_row.due_in, now))
}

/// Whether two due times are the same, within [`DUE_TOLERANCE`].
fn is_about_equal(one: Option<Instant>, other: Option<Instant>) -> bool {
    let (Some(one), Some(other)) = (one, other) else { return one == other };

    let difference = if one > other { one - other } else { other - one };
    difference <= DUE_TOLERANCE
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
