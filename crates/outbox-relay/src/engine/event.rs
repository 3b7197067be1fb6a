//! An event in the relay's memory, with the state of its delivery.
//!
//! A failure that may be the event's own is stored in its row of the table `retries`, and the event then waits to be
//! retried. An outage of its topic or destination is not stored.
//!
//! The retry row also counts the crashes of relays that were sending the event. A crash marker raises that count, and a
//! relay that survives resets it.

use std::sync::Arc;
use std::time::Duration;

use outbox_core::{Change, Claimed, Envelope, RetryWait, Retrying, WriteBack};
use tokio::time::Instant;

use super::failure::{Evidence, Failures, Retry};
use super::suspicion::Suspicion;
use crate::telemetry::BatchTimer;
use crate::{Ordering, RouteConfig};

/// An event that was the only one in flight during this many consecutive crashes is not sent again.
pub(super) const MAX_CRASHES: u32 = 3;

/// Events are boxed, because they move between several lists.
pub(super) type BoxedEvent = Box<Event>;

/// Identifies an aggregate: the store's hash of its type and ID.
/// The store calls it the `key`, even on an unordered route.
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
    /// When the event may be sent again, if it waits. This stays set while it is being retried.
    pub(super) retry: Option<Retry>,
    /// Whether the event was rejected or has used up its attempts.
    pub(super) is_blocked: bool,
    /// The number of consecutive relay crashes that are attributed to this event.
    pub(super) crashes: u32,
    /// Whether `crashes` includes a crash marker for the current publish.
    pub(super) has_crash_marker: bool,

    // What is known only in memory.
    /// The end of a short delay that is not stored, as after a request that was one too many.
    pub(super) not_before: Option<Instant>,
    /// `None` until the event fails. It is boxed, because most never do.
    pub(super) failures: Option<Box<Failures>>,
    /// Signs that the event breaks the connection or makes the publisher panic.
    pub(super) suspicion: Suspicion,
    pub(super) call: LatestCall,
    /// Measures the batch duration metric for the read that returned this event. A failed attempt clears it, so that
    /// retry delays are not included.
    pub(super) timer: Option<Arc<BatchTimer>>,
}

impl Event {
    pub(super) fn new(claimed: Claimed, key: Key, config: &RouteConfig, now: Instant) -> BoxedEvent {
        let bytes = claimed.envelope.bytes();
        let row = claimed.retrying;

        Box::new(Self {
            envelope: claimed.envelope,
            aggregate: claimed.key,
            key,
            bucket: claimed.bucket,
            bytes,
            defect: claimed.defect,

            has_retry_row: row.is_some(),
            attempts: row.map_or(0, |row| row.attempts),
            retry: row.map(|row| retry_of(&row, config, now)),
            is_blocked: row.is_some_and(|row| row.blocked),
            crashes: row.map_or(0, |row| row.crashes),
            has_crash_marker: false,

            not_before: None,
            failures: None,
            suspicion: Suspicion::default(),
            call: LatestCall::default(),
            timer: None,
        })
    }

    pub(super) fn id(&self) -> i64 {
        self.envelope.id
    }

    /// Whether the event has a stored failure.
    pub(super) fn is_waiting(&self) -> bool {
        self.retry.is_some()
    }

    pub(super) fn has_failed(&self) -> bool {
        self.is_waiting() || self.failures.is_some()
    }

    /// What may show that the event's latest failure was its own.
    pub(super) fn evidence(&self) -> Option<&Evidence> {
        self.failures.as_ref()?.evidence.as_ref()
    }

    /// Whether the event was sent ahead of its next attempt, to see whether its cause has been fixed.
    pub(super) fn was_sent_early(&self) -> bool {
        // A failure that has used no attempt has not begun a wait for the next one.
        let is_unproven = self.failures.as_ref().is_some_and(|failures| failures.unproven > 0);
        let is_attempt_owed = is_unproven || (self.attempts == 0 && !self.is_blocked);
        let is_before_due = self.retry.zip(self.call.started_at).is_some_and(|(retry, sent)| sent < retry.due);
        is_before_due && !is_attempt_owed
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

    /// Whether the event may follow its predecessor in the same batch. `not_before` delays only a key's first event.
    pub(super) fn may_follow_in_batch(&self) -> bool {
        !self.is_waiting() && self.defect.is_none() && self.suspicion.allows_batching() && self.crashes == 0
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
        self.to_write_back(RetryWait::CRASH, String::new(), Change::Acquit)
    }
}

/// The unit of order: the events of one key are published one after another.
///
/// On an ordered route, each aggregate is a key. On an unordered route, each event is a key of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Key(u64);

impl Key {
    pub(super) const MIN: Self = Self(0);
    pub(super) const MAX: Self = Self(u64::MAX);

    /// The key that an event from the store has on a route with this ordering.
    pub(super) fn of_claimed(claimed: &Claimed, ordering: Ordering) -> Self {
        if ordering == Ordering::Aggregate {
            Self::of_aggregate(claimed.key)
        } else {
            Self(claimed.envelope.id.cast_unsigned())
        }
    }

    /// The key that an aggregate has on an ordered route.
    pub(super) const fn of_aggregate(aggregate: AggregateHash) -> Self {
        Self(aggregate)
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
    /// When the call started. The buffer clears it when the event returns.
    pub(super) started_at: Option<Instant>,
    /// Whether another event had succeeded since this one's last failure, by the time that the call started.
    pub(super) follows_success: bool,
    /// The topic whose slot the call holds. Only the call's first event records it, so that the slot is released once.
    pub(super) slot_topic: Option<Arc<str>>,
}

/// When an event with this retry row may be sent.
pub(super) fn retry_of(row: &Retrying, config: &RouteConfig, now: Instant) -> Retry {
    let (wait, due_in) = match (row.wait, row.crashes) {
        (RetryWait::Operator, _) | (_, 0) => (row.wait, row.due_in),
        // It has crashed too many relays, and is about to be blocked without being sent.
        (_, MAX_CRASHES..) => (RetryWait::Delay, Duration::ZERO),
        _ => (RetryWait::Delay, row.due_in),
    };

    // A new owner may be the fix, so it probes at once.
    Retry::new(wait, due_in, row.attempts > 0 || row.blocked, config, now).probed_from(now)
}
