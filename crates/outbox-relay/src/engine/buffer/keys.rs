//! The buffer's data structure: the events and the [`State`] of each key, and a list of the keys in each state.
//!
//! The caller decides a key's state, and this module decides its place in that state's list. A key that has left a
//! state may remain in the list, and is skipped when its turn comes.
//!
//! There are two totals of the buffered events, because they are limited in different ways. The events of active keys
//! leave soon, so reads simply wait while there are too many. The events of stuck keys may stay for long, and must not
//! block reads. They have a budget instead, beyond which they are dropped from memory.

use std::ops::Range;
use std::sync::Arc;

use foldhash::HashMap;
use outbox_core::Buckets;
use smallvec::SmallVec;
use tokio::time::Instant;

use super::lists::StateLists;
use super::state::State;
use crate::engine::event::{AggregateHash, BoxedEvent, Event, Key};

/// The keys that have events buffered or in flight.
#[derive(Debug, Default)]
pub(super) struct Keys {
    entries: HashMap<Key, KeyEntry>,
    lists: StateLists,
    totals: Totals,
}

impl Keys {
    pub(super) fn get(&self, key: Key) -> Option<&KeyEntry> {
        self.entries.get(&key)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (Key, &KeyEntry)> {
        self.entries.iter().map(|(key, entry)| (*key, entry))
    }

    pub(super) fn head(&self, key: Key) -> Option<&Event> {
        self.get(key)?.events.first().map(Box::as_ref)
    }

    pub(super) fn heads(&self) -> impl Iterator<Item = &Event> {
        self.entries.values().filter_map(|entry| entry.events.first()).map(Box::as_ref)
    }

    /// The key's buffered events, if it has any.
    pub(super) fn buffered_events(&self, key: Key) -> Option<BufferedEvents<'_>> {
        let entry = self.get(key)?;
        let (head, successors) = entry.events.split_first()?;
        Some(BufferedEvents { head, successors, max_per_batch: entry.max_per_batch })
    }

    /// The keys of these buckets, each with its aggregate.
    pub(super) fn in_buckets(&self, buckets: Buckets) -> Vec<(Key, AggregateHash)> {
        let entries = self.iter().filter(|(_, entry)| buckets.contains(entry.bucket));
        entries.map(|(key, entry)| (key, entry.aggregate)).collect()
    }

    pub(super) fn count_by_bucket(&self) -> [usize; Buckets::COUNT] {
        let mut counts = [0; Buckets::COUNT];
        for (_, entry) in self.iter() {
            counts[usize::from(entry.bucket) % Buckets::COUNT] += 1;
        }
        counts
    }

    pub(super) fn is_in(&self, key: Key, state: &State) -> bool {
        self.get(key).is_some_and(|entry| entry.state == *state)
    }

    /// The number of keys in the state's list, which may include some that have since left that state.
    pub(super) fn list_len(&self, state: &State) -> usize {
        self.lists.len(state)
    }

    /// The number of keys that are listed as waiting because the topic has reached its limit of concurrent requests.
    pub(super) fn count_busy_or_slow(&self, topic: &Arc<str>) -> usize {
        self.list_len(&State::TopicBusy(Arc::clone(topic))) + self.list_len(&State::TopicSlow(Arc::clone(topic)))
    }

    pub(super) fn lists(&self) -> &StateLists {
        &self.lists
    }

    pub(super) fn active(&self) -> Load {
        self.totals.active
    }

    pub(super) fn stuck(&self) -> Load {
        self.totals.stuck
    }

    /// Changes a key's entry, and keeps the totals right even if its events or its state change.
    pub(super) fn update<T>(&mut self, key: Key, change: impl FnOnce(&mut KeyEntry) -> T) -> Option<T> {
        let entry = self.entries.get_mut(&key)?;

        let total = self.totals.for_state_mut(&entry.state);
        total.events -= entry.events.len();
        total.bytes -= entry.bytes;

        let result = change(entry);

        let total = self.totals.for_state_mut(&entry.state);
        total.events += entry.events.len();
        total.bytes += entry.bytes;

        Some(result)
    }

    /// Adds an event to its key, in ID order. If that key is new, the caller must then have it enter a state.
    pub(super) fn insert_event(&mut self, event: BoxedEvent) {
        let entry = self.entries.entry(event.key).or_insert_with(|| KeyEntry::for_event(&event));

        let total = self.totals.for_state_mut(&entry.state);
        total.events += 1;
        total.bytes += event.bytes;

        entry.insert(event);
    }

    /// Moves a key's first `count` events to `batch`. The key is then in `State::InFlight`, which has no list.
    pub(super) fn take_events(&mut self, key: Key, count: usize, batch: &mut Vec<BoxedEvent>) {
        self.update(key, |entry| {
            batch.extend(entry.drain(0..count));
            entry.set_state(State::InFlight);
            entry.in_flight += count;

            // A limit that `lower_max_per_batch` has set recovers with each batch.
            entry.max_per_batch = entry.max_per_batch.saturating_mul(2);
        });
    }

    /// Like [`take_events`](Self::take_events), for the head alone.
    pub(super) fn take_head(&mut self, key: Key) -> Option<BoxedEvent> {
        let mut batch = Vec::new();
        if self.head(key).is_some() {
            self.take_events(key, 1, &mut batch);
        }
        batch.pop()
    }

    /// Records that one of the key's taken events has finished or is being put back.
    pub(super) fn decrement_in_flight(&mut self, key: Key) {
        self.update(key, |entry| entry.in_flight -= 1);
    }

    /// Sets [`KeyEntry::awaits_write_back`], until the key leaves `State::InFlight`.
    pub(super) fn mark_awaiting_write_back(&mut self, key: Key) {
        self.update(key, |entry| entry.awaits_write_back = true);
    }

    /// Limits the key's next batch to fewer events than it has in flight now, but to no fewer than one. The key must
    /// have an event in flight.
    pub(super) fn lower_max_per_batch(&mut self, key: Key) {
        if let Some(entry) = self.entries.get_mut(&key) {
            entry.max_per_batch = entry.max_per_batch.min(entry.in_flight - 1).max(1);
        }
    }

    /// Removes and returns all but the first `keep` events of a key.
    pub(super) fn truncate_events(&mut self, key: Key, keep: usize) -> Vec<BoxedEvent> {
        let removed = self.update(key, |entry| {
            let len = entry.events.len();
            entry.drain(keep.min(len)..len).collect()
        });
        removed.unwrap_or_default()
    }

    /// Removes a key that has no events.
    pub(super) fn remove_key(&mut self, key: Key) {
        if let Some(entry) = self.entries.remove(&key) {
            // Best effort: the key also leaves its list if it is first or last there, as it usually is. That keeps
            // `list_len` accurate for slow topics, where it decides how many keys stay in memory.
            self.lists.remove_from_ends(key, &entry.state);
        }
    }

    /// Sets a key's state, and adds the key to the list for that state.
    pub(super) fn enter_state(&mut self, key: Key, state: State) {
        match state {
            State::TopicPaused(ref topic) => {
                if let Some(head) = self.entries.get(&key).and_then(|entry| entry.events.first()) {
                    self.lists.push_for_paused_topic(topic, head);
                }
            }
            // A retry holds a place that other retries need, so it does not wait behind a slow handler's backlog.
            State::TopicSlow(_) if self.head(key).is_some_and(Event::is_waiting) => self.lists.push_front(key, &state),
            // A recorded crash goes after the heads that are suspected only because of their bucket.
            State::CrashSuspect if self.head(key).is_some_and(|head| head.crashes > 0) => {
                self.lists.push_second_tier_suspect(key);
            }
            _ => self.lists.push_back(key, &state),
        }

        self.update(key, |entry| entry.set_state(state));
    }

    /// Takes a key that waits for this paused topic off its list, unless it is needed as a probe.
    pub(super) fn pop_spare_of_paused_topic(&mut self, topic: &Arc<str>) -> Option<Key> {
        let state = State::TopicPaused(Arc::clone(topic));
        std::iter::from_fn(|| self.lists.pop_spare_of_paused_topic(topic))
            .find(|key| self.entries.get(key).is_some_and(|entry| entry.state == state))
    }

    /// Takes a key that has failed on this paused topic off its list, if there is one.
    pub(super) fn pop_failed_of_paused_topic(&mut self, topic: &Arc<str>) -> Option<Key> {
        let state = State::TopicPaused(Arc::clone(topic));
        std::iter::from_fn(|| self.lists.pop_failed_of_paused_topic(topic))
            .find(|key| self.entries.get(key).is_some_and(|entry| entry.state == state))
    }

    /// Takes the next key that is in this state off its list. The caller must take its events, set its state, or call
    /// [`return_to_front`](Self::return_to_front). Delayed keys leave through [`pop_due_key`](Self::pop_due_key).
    pub(super) fn pop_key(&mut self, state: &State) -> Option<Key> {
        while let Some(key) = self.lists.pop_front(state) {
            if self.is_in(key, state) {
                return Some(key);
            }
        }
        None
    }

    /// Makes a key that was popped the next one in its state's list.
    pub(super) fn return_to_front(&mut self, key: Key, state: &State) {
        self.lists.push_front(key, state);
    }

    /// Takes the next key whose delay has elapsed off its list. The caller must set its state.
    pub(super) fn pop_due_key(&mut self, now: Instant) -> Option<Key> {
        while let Some((due, key)) = self.lists.pop_due(now) {
            if self.is_in(key, &State::Delayed(due)) {
                return Some(key);
            }
        }
        None
    }
}

/// The events and the state of one key. Other modules read the fields, and leave it to [`Keys`] to keep them in step.
#[derive(Debug)]
pub(super) struct KeyEntry {
    /// The key's buffered events, in ID order. Most keys have one or two, which need no allocation.
    pub(super) events: SmallVec<BoxedEvent, 2>,
    pub(super) aggregate: AggregateHash,
    /// The partition of the route's events to which the aggregate belongs. Relays own whole buckets.
    pub(super) bucket: u16,
    /// The total size of `events`.
    pub(super) bytes: usize,
    /// How many of the key's events have been taken and have not finished.
    pub(super) in_flight: usize,
    /// The maximum number of this key's events in the next batch. There is no limit until the publisher hands some of
    /// them back, because it cannot keep so many in order.
    pub(super) max_per_batch: usize,
    pub(super) state: State,
    /// Set if the key's event in flight has failed, and its write-back is held up by a row lock or an error. Meanwhile,
    /// the key keeps no other event in memory.
    pub(super) awaits_write_back: bool,
}

impl KeyEntry {
    /// Creates an empty entry for the event's key.
    fn for_event(event: &Event) -> Self {
        Self {
            events: SmallVec::new(),
            aggregate: event.aggregate,
            bucket: event.bucket,
            bytes: 0,
            in_flight: 0,
            max_per_batch: usize::MAX,
            state: State::New,
            awaits_write_back: false,
        }
    }

    fn set_state(&mut self, state: State) {
        // Only an event in flight can have a write-back.
        if state != State::InFlight {
            self.awaits_write_back = false;
        }
        self.state = state;
    }

    fn insert(&mut self, event: BoxedEvent) {
        // Newly read events belong at the end. Events that are put back after a publish belong near the start.
        let is_last = self.events.last().is_none_or(|last| last.id() < event.id());
        let index =
            if is_last { self.events.len() } else { self.events.partition_point(|other| other.id() < event.id()) };

        self.bytes += event.bytes;
        self.events.insert(index, event);
    }

    fn drain(&mut self, range: Range<usize>) -> impl Iterator<Item = BoxedEvent> {
        self.bytes -= self.events[range.clone()].iter().map(|event| event.bytes).sum::<usize>();
        self.events.drain(range)
    }
}

/// A view of a key that has at least one buffered event.
#[derive(Debug, Clone, Copy)]
pub(super) struct BufferedEvents<'k> {
    pub(super) head: &'k Event,
    pub(super) successors: &'k [BoxedEvent],
    /// How many of these events the next batch may take.
    pub(super) max_per_batch: usize,
}

/// A number of events and their size.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Load {
    pub(crate) events: usize,
    pub(crate) bytes: usize,
}

/// The buffered events of all keys.
#[derive(Debug, Default)]
struct Totals {
    active: Load,
    stuck: Load,
}

impl Totals {
    /// The total in which a key in this state is counted.
    fn for_state_mut(&mut self, state: &State) -> &mut Load {
        if state.is_stuck() { &mut self.stuck } else { &mut self.active }
    }
}
