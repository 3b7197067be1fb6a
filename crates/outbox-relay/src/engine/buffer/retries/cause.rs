//! The waiting events that have failed alike, and the order in which they are retried.
//!
//! Events that have failed least often go first, so that those that can never succeed do not hold up the others.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::engine::event::{Event, Key};

/// A success lets this many further events go at once. If the cause is fixed for at least one in so many, its events
/// keep waking each other. Otherwise a stray success costs only this many requests.
const WAKES_PER_SUCCESS: usize = 32;

/// What events that have failed alike have in common. The topic and the kind are unknown for an event whose failure
/// was read from the store.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CauseId {
    topic: Option<Arc<str>>,
    /// Whether the event is known to be at fault, and not its topic.
    pub(super) is_own: bool,
    event_type: Arc<str>,
    kind: Option<&'static str>,
}

impl CauseId {
    pub(super) fn of(event: &Event) -> Self {
        let failures = event.failures.as_deref();
        Self {
            topic: failures.and_then(|failures| failures.topic.clone()),
            is_own: event.is_blocked || event.evidence().is_none(),
            event_type: event.envelope.event_type.as_str().into(),
            kind: failures.and_then(|failures| failures.kind).map(outbox_core::ErrorKind::as_str),
        }
    }

    pub(super) fn may_lie_with(&self, topic: &Arc<str>) -> bool {
        self.topic.as_ref() == Some(topic) && !self.is_own
    }

    /// The ID that sorts before all others with this topic.
    pub(super) fn first_of(topic: &Arc<str>) -> Self {
        Self { topic: Some(Arc::clone(topic)), ..Self::default() }
    }
}

/// An event's place in the order of retries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Place {
    pub(super) failures: u32,
    pub(super) id: i64,
    pub(super) key: Key,
}

/// The waiting events of one cause.
#[derive(Debug)]
pub(super) struct Cause {
    /// The number of its events, in any state.
    pub(super) events: usize,
    /// The events that may be sent, whether they are due or not.
    sendable: BTreeSet<Place>,
    /// Those of them that are due.
    due: BTreeSet<Place>,
    /// How many events have been let go, and have no outcome yet.
    pub(super) in_flight: usize,
    /// The limit on `in_flight`. Each success raises it by one, and each failure halves it.
    limit: usize,
    /// How many more events the successes so far may wake.
    wakes: usize,
    /// Where waking continues. It starts at the event that has succeeded, whose neighbours most likely share its fate.
    wake_from: Option<Place>,
    probe_interval: Duration,
    next_probe: Instant,
    last_sent: Instant,
    /// The time under which the cause is listed for its next turn, if it is.
    pub(super) listed_at: Option<Instant>,
}

impl Cause {
    pub(super) fn new(probe_interval: Duration, first_probe: Instant, last_sent: Instant) -> Self {
        Self {
            events: 0,
            sendable: BTreeSet::new(),
            due: BTreeSet::new(),
            in_flight: 0,
            limit: 1,
            wakes: 0,
            wake_from: None,
            probe_interval,
            next_probe: first_probe,
            last_sent,
            listed_at: None,
        }
    }

    pub(super) fn make_sendable(&mut self, place: Place, is_due: bool) {
        self.sendable.insert(place);
        if is_due {
            self.due.insert(place);
        }
    }

    pub(super) fn withdraw(&mut self, place: Place) {
        self.sendable.remove(&place);
        self.due.remove(&place);
    }

    /// From when the cause wants to send an event. Causes with due events take turns.
    pub(super) fn next_turn(&self) -> Option<Instant> {
        if self.in_flight >= self.limit || self.sendable.is_empty() {
            return None;
        }
        Some(if self.due.is_empty() { self.next_probe } else { self.last_sent })
    }

    /// Chooses the event for this turn: a probe if it is time for one, and otherwise one that is due.
    pub(super) fn take_turn(&mut self, rng: &mut fastrand::Rng, now: Instant) -> Option<Key> {
        let is_probe = now >= self.next_probe;
        if is_probe || self.due.len() == self.sendable.len() {
            self.next_probe = now + self.probe_interval;
        }
        self.last_sent = now;

        let candidates = if is_probe { &self.sendable } else { &self.due };
        let mut first = *candidates.first()?;

        // Half of the probes go to events that have failed more often, so that a stream of new ones cannot starve them.
        if is_probe && rng.bool() {
            let failures = rng.u32(first.failures..=candidates.last()?.failures);
            first = *candidates.range(Place { failures, id: i64::MIN, key: Key::MIN }..).next()?;
        }
        let newest = *candidates.range(..=Place { id: i64::MAX, key: Key::MAX, ..first }).next_back()?;

        // The newest may have met only a passing fault. A probe is random, so that no run of bad events holds it up.
        let id = if is_probe { rng.i64(first.id..=newest.id) } else { newest.id };
        let chosen = candidates.range(Place { id, key: Key::MIN, ..first }..).next()?;
        Some(chosen.key)
    }

    /// Chooses the next event that a success wakes.
    pub(super) fn take_woken(&mut self) -> Option<Key> {
        if self.wakes == 0 || self.in_flight >= self.limit {
            return None;
        }

        let next = *self.sendable.range(self.wake_from?..).next().or_else(|| self.sendable.first())?;
        self.wake_from = Some(next);
        self.wakes -= 1;
        Some(next.key)
    }

    pub(super) fn record_success(&mut self, place: Place, max_in_flight: usize) {
        if self.wakes == 0 {
            self.wake_from = Some(place);
        }
        self.wakes = (self.wakes + WAKES_PER_SUCCESS).min(self.events);
        self.limit = (self.limit + 1).min(max_in_flight);
    }

    pub(super) fn record_failure(&mut self) {
        self.limit = self.limit.div_ceil(2);
    }

    pub(super) fn has_wakes(&self) -> bool {
        self.wakes > 0
    }
}
