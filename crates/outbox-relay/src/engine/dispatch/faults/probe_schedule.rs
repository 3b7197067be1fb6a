//! Decides when paused topics are probed.
//!
//! The two kinds of pause are scheduled separately, because a probe of a refused topic fails at once, whereas a probe
//! of an unresponsive topic hangs until its timeout.
//!
//! Probes that hang could starve an event that must be isolated. So while such an event waits, probes of unresponsive
//! topics have a cooldown for it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::engine::command::PauseKind;

/// The limit on concurrent probe calls, which leaves publish calls free for healthy topics. It applies to each kind of
/// pause separately, so that probes that hang do not delay those that fail at once.
pub(crate) const MAX_PROBE_CALLS: usize = 4;

/// The time from one probe of unresponsive topics to the next, while an event waits to be isolated.
pub(crate) const ISOLATION_COOLDOWN: Duration = Duration::from_secs(60);

/// An event counts as waiting to be isolated for this long after it was last seen to wait.
const ISOLATION_WAIT_EXPIRY: Duration = ISOLATION_COOLDOWN;

/// The probes that are scheduled or in flight.
#[derive(Debug, Default)]
pub(crate) struct ProbeSchedule {
    refused: ProbeQueue,
    unresponsive: ProbeQueue,
    /// When the cooldown after the last probe of unresponsive topics ends.
    cooldown_ends: Option<Instant>,
    /// When an event was last seen to wait for its isolation.
    last_isolation_wait: Option<Instant>,
}

impl ProbeSchedule {
    pub(crate) fn insert(&mut self, kind: PauseKind, due: Instant, topic: &Arc<str>) {
        self.queue_mut(kind).topics.insert((due, Arc::clone(topic)));
    }

    pub(crate) fn remove(&mut self, kind: PauseKind, due: Instant, topic: &Arc<str>) {
        self.queue_mut(kind).topics.remove(&(due, Arc::clone(topic)));
    }

    /// Removes and returns the topic that has been due for longest, if any is due.
    pub(crate) fn pop_due(&mut self, kind: PauseKind, now: Instant) -> Option<Arc<str>> {
        let queue = self.queue_mut(kind);
        if queue.next_due()? > now {
            return None;
        }

        queue.topics.pop_first().map(|(_, topic)| topic)
    }

    fn queue_mut(&mut self, kind: PauseKind) -> &mut ProbeQueue {
        match kind {
            PauseKind::Refused => &mut self.refused,
            PauseKind::Unresponsive => &mut self.unresponsive,
        }
    }

    /// Returns the kind of pause whose topics should be probed now, or `None` if no probe may start. If both kinds are
    /// due, the one that has been due for longer goes first.
    pub(crate) fn due_kind(&self, now: Instant) -> Option<PauseKind> {
        let unresponsive = if self.must_cool_down(now) { None } else { self.unresponsive.startable_since(now) };
        let refused = self.refused.startable_since(now);

        match (refused, unresponsive) {
            (Some(refused), Some(unresponsive)) if unresponsive < refused => Some(PauseKind::Unresponsive),
            (Some(_), _) => Some(PauseKind::Refused),
            (None, Some(_)) => Some(PauseKind::Unresponsive),
            (None, None) => None,
        }
    }

    fn must_cool_down(&self, now: Instant) -> bool {
        let is_event_waiting = self.last_isolation_wait.is_some_and(|at| now - at < ISOLATION_WAIT_EXPIRY);
        let is_cooling_down = self.cooldown_ends.is_some_and(|ends| now < ends);
        is_event_waiting && is_cooling_down
    }

    /// When the next probe is due. Overdue probes are ignored: something else blocks them, so a timer would only cause
    /// a busy loop.
    pub(crate) fn next_due(&self, now: Instant) -> Option<Instant> {
        [self.refused.next_due(), self.unresponsive.next_due()].into_iter().flatten().filter(|due| *due > now).min()
    }

    pub(crate) fn record_isolation_wait(&mut self, now: Instant) {
        self.last_isolation_wait = Some(now);
    }

    pub(crate) fn begin_call(&mut self, kind: PauseKind, now: Instant) {
        self.queue_mut(kind).calls += 1;
        if kind == PauseKind::Unresponsive {
            self.cooldown_ends = Some(now + ISOLATION_COOLDOWN);
        }
    }

    pub(crate) fn end_call(&mut self, kind: PauseKind, has_resumed_all: bool) {
        let queue = self.queue_mut(kind);
        queue.calls = queue.calls.saturating_sub(1);

        // Such a call did not hang, so the next probe needs no cooldown.
        if has_resumed_all {
            self.cooldown_ends = None;
        }
    }
}

/// The probes for one kind of pause.
#[derive(Debug, Default)]
struct ProbeQueue {
    /// The topics that await a probe, ordered by its due time, so that only the first entry needs checking.
    topics: BTreeSet<(Instant, Arc<str>)>,
    /// The number of probe calls in flight.
    calls: usize,
}

impl ProbeQueue {
    fn next_due(&self) -> Option<Instant> {
        self.topics.first().map(|(due, _)| *due)
    }

    /// Returns when the next probe became due, if it may start now.
    fn startable_since(&self, now: Instant) -> Option<Instant> {
        let due = self.next_due()?;
        (due <= now && self.calls < MAX_PROBE_CALLS).then_some(due)
    }
}
