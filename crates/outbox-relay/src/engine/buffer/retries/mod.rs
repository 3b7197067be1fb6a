//! Decides when the waiting events are sent again.
//!
//! A failed event stays at the head of its key until this module releases it to be sent again. Events that have failed
//! alike share a [`Cause`], and three things release one:
//!
//! - Its backoff ends.
//! - It is chosen as its cause's periodic probe.
//! - Another event of its cause succeeds, and wakes it.
//!
//! Failing events cannot crowd out healthy ones. The first two ways share one [`Budget`], a cause has one event in
//! flight until its events succeed, and only a few causes have any.
//!
//! The entries here outlive the eviction of their events, so any number of aggregates can wait in little memory.

mod budget;
mod cause;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use outbox_core::{Buckets, EventId};
use tokio::time::Instant;

use self::budget::Budget;
use self::cause::{Cause, CauseId, Place};
use crate::RouteConfig;
use crate::engine::deadline::earlier;
use crate::engine::event::{AggregateHash, Event, Key};
use crate::engine::failure::{Failures, Retry};
use crate::engine::suspicion::Suspicion;

/// The keys whose head has a stored failure.
#[derive(Debug)]
pub(super) struct Retries {
    entries: BTreeMap<Key, Entry>,
    causes: BTreeMap<CauseId, Cause>,
    /// When each waiting event next becomes sendable or due.
    timers: BTreeSet<(Instant, Key)>,
    /// The causes that want to send an event, by [`Cause::next_turn`].
    turns: BTreeSet<(Instant, CauseId)>,
    /// The causes that may be able to wake an event.
    waking: BTreeSet<CauseId>,
    /// The keys that are `Released` or `Exempt`.
    released: BTreeSet<Key>,
    /// The number of events in flight, for all causes.
    in_flight: usize,
    /// The number of causes with an event in flight.
    busy_causes: usize,
    pub(super) limits: RetryLimits,
    budget: Budget,
    config: Arc<RouteConfig>,
    /// A new cause counts as having last sent at this time, so that it goes before those that keep failing.
    created: Instant,
    rng: fastrand::Rng,
}

/// The share of the destination that waiting events may have.
#[derive(Debug, Clone, Copy)]
pub(in crate::engine) struct RetryLimits {
    /// How many causes may have an event in flight.
    pub(in crate::engine) causes: usize,
    /// How many events may be in flight while they succeed.
    pub(in crate::engine) events: usize,
}

/// One waiting event.
#[derive(Debug)]
pub(super) struct Entry {
    place: Place,
    pub(super) event_id: EventId,
    pub(super) aggregate: AggregateHash,
    bucket: u16,
    pub(super) retry: Retry,
    pub(super) is_blocked: bool,
    // These two are restored to the event when it is reloaded.
    failures: Option<Box<Failures>>,
    suspicion: Suspicion,
    cause: CauseId,
    pub(super) phase: Phase,
}

impl Entry {
    pub(super) fn id(&self) -> i64 {
        self.place.id
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    Waiting,
    /// The event may be sent. It counts as in flight for its cause.
    Released,
    /// The event may be sent, and counts against no limit. An operator has released it, or it waits for its topic.
    Exempt,
    /// The entry is replaced when the event returns with its new retry row.
    Outdated,
}

impl Retries {
    pub(super) fn new(config: &Arc<RouteConfig>, now: Instant) -> Self {
        Self {
            entries: BTreeMap::new(),
            causes: BTreeMap::new(),
            timers: BTreeSet::new(),
            turns: BTreeSet::new(),
            waking: BTreeSet::new(),
            released: BTreeSet::new(),
            in_flight: 0,
            busy_causes: 0,
            limits: RetryLimits { causes: usize::MAX, events: config.batch_size },
            budget: Budget::new(config.retry_initial, now),
            config: Arc::clone(config),
            created: now,
            rng: fastrand::Rng::with_seed(0),
        }
    }

    pub(super) fn share_budget(&mut self, retrying_outboxes: &Arc<()>) {
        self.budget.share_with(retrying_outboxes);
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn get(&self, key: Key) -> Option<&Entry> {
        self.entries.get(&key)
    }

    pub(super) fn after(&self, key: Option<Key>) -> impl Iterator<Item = (Key, &Entry)> {
        self.entries.range((key.map_or(Unbounded, Excluded), Unbounded)).map(|(key, entry)| (*key, entry))
    }

    /// The events that have been released, and have no outcome yet.
    pub(super) fn released(&self) -> impl Iterator<Item = (Key, &Entry)> {
        self.released.iter().filter_map(|key| Some((*key, self.get(*key)?)))
    }

    /// Whether an event waits whose failure may be this topic's fault.
    pub(super) fn has_events_of(&self, topic: &Arc<str>) -> bool {
        self.causes.range(CauseId::first_of(topic)..).next().is_some_and(|(id, _)| id.may_lie_with(topic))
    }

    /// Whether an event is about to be sent, or has yet to be told from an outage.
    pub(super) fn has_work(&self, now: Instant) -> bool {
        let is_unproven = |entry: &Entry| entry.failures.as_ref().is_some_and(|failures| failures.unproven > 0);
        !self.released.is_empty()
            || self.entries.values().any(|entry| !entry.is_blocked && (entry.retry.due <= now || is_unproven(entry)))
    }

    /// When [`release`](Self::release) may have more to do.
    pub(super) fn next_due(&self, now: Instant) -> Option<Instant> {
        let next_turn = self.turns.first().map(|(at, _)| self.budget.available_at(now).max(*at));
        earlier(self.timers.first().map(|(at, _)| *at), next_turn.filter(|at| *at > now))
    }

    /// Gives a reloaded event what was known of it before its eviction.
    pub(super) fn restore(&self, event: &mut Event) {
        if let Some(entry) = self.get(event.key)
            && entry.id() == event.id()
        {
            event.failures.clone_from(&entry.failures);
            event.suspicion = entry.suspicion;
        }
    }

    /// Returns whether a key's head must wait, and begins its wait if it is new here.
    pub(super) fn holds(&mut self, head: &Event, now: Instant) -> bool {
        if let Some(entry) = self.get(head.key)
            && entry.id() == head.id()
            && entry.phase != Phase::Outdated
            && head.is_waiting()
        {
            return entry.phase == Phase::Waiting;
        }

        let Some(retry) = head.retry else {
            self.remove(head.key);
            return false;
        };
        self.insert(head, retry, now);
        true
    }

    fn insert(&mut self, event: &Event, retry: Retry, now: Instant) {
        let cause = CauseId::of(event);
        let probe_interval = self.config.probe_interval(cause.is_own);

        // A cause that has just failed need not be probed at once. One that was read from the store may be long fixed.
        let first_probe = if event.failures.is_some() { now + probe_interval } else { now };
        self.causes
            .entry(cause.clone())
            .or_insert_with(|| Cause::new(probe_interval, first_probe, self.created))
            .events += 1;

        // The former entry goes only now, so that the cause survives if this is its only event.
        self.remove(event.key);

        let failures = event.failures.as_ref().map_or(0, |failures| failures.count).max(event.attempts);
        let entry = Entry {
            place: Place { failures, id: event.id(), key: event.key },
            event_id: event.envelope.event_id,
            aggregate: event.aggregate,
            bucket: event.bucket,
            retry,
            is_blocked: event.is_blocked,
            failures: event.failures.clone(),
            suspicion: event.suspicion,
            cause,
            phase: Phase::Waiting,
        };
        self.entries.insert(event.key, entry);
        self.timers.insert((retry.earliest, event.key));
    }

    /// Returns the keys that may be sent now.
    pub(super) fn release(&mut self, now: Instant) -> Vec<Key> {
        self.fire_timers(now);
        let mut keys = Vec::new();

        while let Some(id) = self.waking.first().cloned()
            && self.in_flight < self.limits.events
        {
            match self.causes.get_mut(&id).and_then(Cause::take_woken) {
                Some(key) => {
                    self.set_phase(key, Phase::Released);
                    keys.push(key);
                }
                None => drop(self.waking.pop_first()),
            }
        }

        while let Some((at, id)) = self.turns.first()
            && *at <= now
            && self.busy_causes < self.limits.causes
            && self.budget.available_at(now) <= now
            && let Some(cause) = self.causes.get_mut(id)
            && let Some(key) = cause.take_turn(&mut self.rng, now)
        {
            self.budget.take(now);
            self.set_phase(key, Phase::Released);
            keys.push(key);
        }
        keys
    }

    fn fire_timers(&mut self, now: Instant) {
        while let Some(&(at, key)) = self.timers.first()
            && at <= now
        {
            self.timers.pop_first();
            let Some(entry) = self.entries.get(&key) else { continue };

            let is_due = entry.retry.due <= now;
            if !is_due {
                self.timers.insert((entry.retry.due, key));
            }

            let place = entry.place;
            self.update_cause(&entry.cause.clone(), |cause| cause.make_sendable(place, is_due));
        }
    }

    /// Records that the key's head has failed, and that its failure is being stored.
    pub(super) fn record_failure(&mut self, key: Key) {
        if let Some(entry) = self.entries.get(&key)
            && let Some(cause) = self.causes.get_mut(&entry.cause)
        {
            cause.record_failure();
        }
        self.set_phase(key, Phase::Outdated);
    }

    /// Records that an event has left the outbox. If it was released and has not failed, it has succeeded.
    pub(super) fn record_finished(&mut self, event: &Event) {
        let Some(entry) = self.entries.get(&event.key).filter(|entry| entry.id() == event.id()) else { return };

        if self.released.contains(&event.key)
            && let Some(cause) = self.causes.get_mut(&entry.cause)
        {
            cause.record_success(entry.place, self.limits.events);
            self.budget.record_success();
        }
        self.remove(event.key);
    }

    /// Lets an event go at once, and forgets its failures, because an operator has retried it.
    pub(super) fn expedite(&mut self, key: Key) {
        self.set_phase(key, Phase::Exempt);
        if let Some(entry) = self.entries.get_mut(&key) {
            entry.failures = None;
            entry.is_blocked = false;
        }
    }

    /// Frees the place of a released event that has to wait for its paused topic, which may take long.
    pub(super) fn record_topic_wait(&mut self, key: Key) {
        if self.released.contains(&key) {
            self.set_phase(key, Phase::Exempt);
        }
    }

    pub(super) fn remove(&mut self, key: Key) {
        self.set_phase(key, Phase::Outdated);
        if let Some(entry) = self.entries.remove(&key) {
            self.update_cause(&entry.cause, |cause| cause.events -= 1);
        }
        if self.entries.is_empty() {
            self.budget.leave_share();
        }
    }

    pub(super) fn remove_in(&mut self, buckets: Buckets) {
        if buckets.is_empty() {
            return;
        }

        let keys: Vec<Key> =
            self.after(None).filter(|(_, entry)| buckets.contains(entry.bucket)).map(|(key, _)| key).collect();
        for key in keys {
            self.remove(key);
        }
    }

    /// Moves an event to any phase but `Waiting`, which only a new entry has.
    pub(super) fn set_phase(&mut self, key: Key, phase: Phase) {
        let Some(entry) = self.entries.get_mut(&key) else { return };
        let previous = std::mem::replace(&mut entry.phase, phase);
        let Entry { place, retry, .. } = *entry;
        let cause = entry.cause.clone();

        self.timers.remove(&(retry.earliest, key));
        self.timers.remove(&(retry.due, key));
        if phase == Phase::Outdated {
            self.released.remove(&key);
        } else {
            self.released.insert(key);
        }

        self.update_cause(&cause, |cause| {
            cause.withdraw(place);
            cause.in_flight += usize::from(phase == Phase::Released);
            cause.in_flight -= usize::from(previous == Phase::Released);
        });
    }

    /// Changes a cause, and keeps the lists of causes in step.
    fn update_cause(&mut self, id: &CauseId, change: impl FnOnce(&mut Cause)) {
        let Some(cause) = self.causes.get_mut(id) else { return };

        self.busy_causes -= usize::from(cause.in_flight > 0);
        self.in_flight -= cause.in_flight;
        change(cause);
        self.in_flight += cause.in_flight;
        self.busy_causes += usize::from(cause.in_flight > 0);

        if let Some(at) = cause.listed_at {
            self.turns.remove(&(at, id.clone()));
        }
        cause.listed_at = cause.next_turn();
        if let Some(at) = cause.listed_at {
            self.turns.insert((at, id.clone()));
        }

        if cause.events == 0 {
            self.causes.remove(id);
        } else if cause.has_wakes() {
            self.waking.insert(id.clone());
        }
    }
}
