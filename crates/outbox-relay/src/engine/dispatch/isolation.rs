//! Finds poison events by publishing them alone.
//!
//! | Symptom | Policy |
//! |---|---|
//! | The publisher panicked | The event gets its own batch. Other batches continue |
//! | Two lost acknowledgements | The event is the only one in flight on its route. If it fails again, a probe decides |
//! | A crash loop | The route also takes a process-wide lock, and commits a *crash marker* before publishing |
//!
//! A crash marker increments the event's stored crash count in advance, and is undone if the relay survives.
//! The last two policies stop all other events, so isolated and ordinary events take turns in time slices.

use std::time::Duration;

use outbox_core::WriteBack;
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;

use crate::engine::command::Purpose;
use crate::engine::window::InFlight;

const SLICE: Duration = Duration::from_secs(1);

/// After an isolated event was slow to fail, other events are published for equally long, up to this limit.
const MAX_SLICE: Duration = Duration::from_secs(30);

/// An event that was chosen to probe a paused topic but must be published under crash isolation. With `None`, the event
/// to isolate is taken from the queue once the process-wide lock is held.
type Probe = Option<(InFlight, Purpose)>;

#[derive(Debug, Default)]
enum Phase {
    #[default]
    Shared,
    /// An event suspected of breaking the connection has been in flight alone since this instant.
    Suspect(Instant),
    /// Waiting for the other in-flight events to finish before testing whether an event crashes the relay.
    Draining(Probe),
    /// Waiting for the process-wide lock. A crash stops all routes, so it can be attributed to an event only if one
    /// route tests at a time.
    Locking(Probe),
    /// The event's crash count is being incremented in advance, or the event is in flight. `undo` resets the count.
    Marked { _lock: OwnedMutexGuard<()>, undo: WriteBack },
}

#[derive(Debug, Default)]
pub(super) struct Isolation {
    window: usize,
    phase: Phase,
    /// When an event began to wait for isolation, and how many other events have been published since.
    waiting: Option<(Instant, usize)>,
    slice_ends: Option<Instant>,
    last_suspect_took: Duration,
}

impl Isolation {
    pub(super) fn new(window: usize) -> Self {
        Self { window, ..Self::default() }
    }

    /// Whether an event is being isolated, so that no other event may be published.
    pub(super) fn is_exclusive(&self) -> bool {
        !matches!(self.phase, Phase::Shared)
    }

    pub(super) fn is_testing_crash(&self) -> bool {
        !matches!(self.phase, Phase::Shared | Phase::Suspect(_))
    }

    /// Whether it is the turn of the events that must be published alone. Their turn comes after a full window of other
    /// events or after a time slice, or at once if no other event is ready.
    pub(super) fn is_due(&mut self, isolated_waits: bool, others_wait: bool, now: Instant) -> bool {
        if !isolated_waits {
            (self.waiting, self.slice_ends) = (None, None);
            return false;
        }
        if let Some(ends) = self.slice_ends {
            if now < ends || !others_wait {
                return true;
            }
            (self.waiting, self.slice_ends) = (Some((now, 0)), None);
            return false;
        }
        let (since, sent) = *self.waiting.get_or_insert((now, 0));
        let waited = now - since;
        let is_due = !others_wait || waited >= self.last_suspect_took && (sent >= self.window || waited >= SLICE);
        self.slice_ends = is_due.then_some(now + SLICE);
        is_due
    }

    /// Cancels the isolated events' time slice, so that waiting for other in-flight events does not use it up.
    pub(super) fn wait_for_others(&mut self) {
        self.slice_ends = None;
    }

    pub(super) fn others_sent(&mut self, count: usize) {
        if let Some((_, sent)) = &mut self.waiting {
            *sent += count;
        }
    }

    pub(super) fn next_due(&self) -> Option<Instant> {
        self.waiting.map(|(since, _)| since + SLICE.max(self.last_suspect_took))
    }

    pub(super) fn suspect_sent(&mut self, now: Instant) {
        self.phase = Phase::Suspect(now);
    }

    pub(super) fn suspect_returned(&mut self, now: Instant) {
        if let Phase::Suspect(since) = self.phase {
            (self.phase, self.last_suspect_took) = (Phase::Shared, (now - since).min(MAX_SLICE));
        }
    }

    pub(super) fn drain(&mut self, probe: Probe) {
        self.phase = Phase::Draining(probe);
    }

    /// Records that nothing else is in flight. Returns whether to request the process-wide crash isolation lock now.
    pub(super) fn drained(&mut self) -> bool {
        let Phase::Draining(probe) = &mut self.phase else { return false };
        self.phase = Phase::Locking(probe.take());
        true
    }

    pub(super) fn locked(&mut self) -> Probe {
        if let Phase::Locking(probe) = std::mem::take(&mut self.phase) { probe } else { None }
    }

    pub(super) fn mark(&mut self, lock: OwnedMutexGuard<()>, undo: WriteBack) {
        self.phase = Phase::Marked { _lock: lock, undo };
    }

    /// The write-back that resets the crash count stored in advance for the event under test, if there is one.
    pub(super) fn undo(&self) -> Option<&WriteBack> {
        if let Phase::Marked { undo, .. } = &self.phase { Some(undo) } else { None }
    }

    pub(super) fn unlock(&mut self) {
        self.phase = Phase::Shared;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_sent_in_isolation_alternate_with_normal_batches() {
        let now = Instant::now();
        let mut isolation = Isolation::new(100);
        assert!(!isolation.is_due(false, true, now));
        assert!(!isolation.is_due(true, true, now), "others first");
        isolation.others_sent(100);
        assert!(isolation.is_due(true, true, now), "after one window of others");
        isolation.wait_for_others();
        assert!(isolation.is_due(true, true, now + 9 * SLICE), "the slice starts once nothing else is in flight");
        assert!(!isolation.is_due(true, true, now + 10 * SLICE), "the others' turn again");
        assert!(isolation.is_due(true, true, now + 11 * SLICE), "after a second of others");
    }

    #[test]
    fn next_isolated_publish_is_delayed_by_the_duration_of_the_previous_one() {
        let now = Instant::now();
        let mut isolation = Isolation::new(100);
        assert!(isolation.is_due(true, false, now));
        isolation.suspect_sent(now);
        isolation.suspect_returned(now + 10 * SLICE);
        let again = now + 10 * SLICE;
        assert!(!isolation.is_due(true, true, again));
        isolation.others_sent(1_000);
        assert_eq!(isolation.next_due(), Some(again + 10 * SLICE));
        assert!(!isolation.is_due(true, true, again + 9 * SLICE));
        assert!(isolation.is_due(true, true, again + 10 * SLICE));
    }

    #[test]
    fn isolated_event_is_sent_immediately_when_no_other_event_is_waiting() {
        assert!(Isolation::new(100).is_due(true, false, Instant::now()));
    }
}
