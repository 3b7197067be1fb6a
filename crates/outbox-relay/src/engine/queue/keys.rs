//! The queue's data structure: the events of each key, and a list of the keys in each [`State`].
//!
//! A *key* is the unit of order, normally an aggregate, and its first queued event is its *head*. This module only
//! stores the states; `Queue` decides them.
//!
//! It also keeps two totals of the queued events, because they are limited in different ways. The events of *active*
//! keys leave soon, so reads simply wait while there are too many. The events of *stuck* keys may stay for long, and
//! must not block reads. They have a budget instead, beyond which they are dropped from memory.
//!
//! When a key changes its state, its entry in the old list is not searched for. An entry is therefore valid only while
//! its key is still in that state, and [`Keys::pop`] skips the others.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use foldhash::HashMap;
use smallvec::SmallVec;
use tokio::time::Instant;

use crate::engine::event::{BoxedEvent, Event, Key};

/// What a key's head is waiting for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum State {
    /// The key is in no list, and is about to get one of the other states.
    Unlisted,
    /// The head may be published now.
    Ready,
    /// An earlier event of the key is being published, or its failure is being stored.
    InFlight,
    /// The head waits for a retry at this time, or for an operator if the time is far ahead.
    Delayed(Instant),
    /// The head's topic is paused, or is treated as paused because it has stopped responding to its requests.
    TopicPaused(Arc<str>),
    /// The head's topic has reached its limit of concurrent requests, and one of them should end soon.
    TopicBusy(Arc<str>),
    /// The head's topic has reached that limit, and its requests take long. This state is used only for consumers,
    /// where each topic is the handler of one event type.
    TopicSlow(Arc<str>),
    /// The head may be breaking the connection, and waits to be published alone.
    ConnectionSuspect,
    /// The head may be crashing the relay, and waits to be published alone.
    CrashSuspect,
}

impl State {
    pub(super) fn is_stuck(&self) -> bool {
        matches!(self, Self::Delayed(_) | Self::TopicPaused(_) | Self::TopicSlow(_) | Self::ConnectionSuspect)
    }

    /// Whether only a change in the topic can wake the key.
    pub(super) fn waits_for_topic(&self) -> bool {
        matches!(self, Self::TopicPaused(_) | Self::TopicBusy(_) | Self::TopicSlow(_))
    }
}

/// The keys that have events queued or in flight.
#[derive(Debug, Default)]
pub(super) struct Keys {
    queues: HashMap<Key, KeyQueue>,
    totals: Totals,

    // The lists of the states. A state that names a topic has one list per topic.
    ready: VecDeque<Key>,
    /// Ordered by due time, the earliest first.
    delayed: BinaryHeap<Reverse<(Instant, Key)>>,
    topic_paused: BTreeMap<Arc<str>, VecDeque<Key>>,
    topic_busy: BTreeMap<Arc<str>, VecDeque<Key>>,
    topic_slow: BTreeMap<Arc<str>, VecDeque<Key>>,
    connection_suspects: VecDeque<Key>,
    /// The crash suspects that have no recorded crash.
    new_crash_suspects: VecDeque<Key>,
    /// The crash suspects that have one. They are sent last.
    repeat_crash_suspects: VecDeque<Key>,
}

impl Keys {
    pub(super) fn get(&self, key: Key) -> Option<&KeyQueue> {
        self.queues.get(&key)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (Key, &KeyQueue)> {
        self.queues.iter().map(|(key, queue)| (*key, queue))
    }

    pub(super) fn head(&self, key: Key) -> Option<&Event> {
        self.get(key)?.events.first().map(Box::as_ref)
    }

    pub(super) fn head_and_successors(&self, key: Key) -> Option<(&BoxedEvent, &[BoxedEvent])> {
        self.get(key)?.events.split_first()
    }

    pub(super) fn is_in(&self, key: Key, state: &State) -> bool {
        self.get(key).is_some_and(|queue| queue.state == *state)
    }

    pub(super) fn active(&self) -> Load {
        self.totals.active
    }

    pub(super) fn stuck(&self) -> Load {
        self.totals.stuck
    }

    /// Changes a key's queue, and keeps the totals right even if its events or its state change.
    pub(super) fn update<T>(&mut self, key: Key, change: impl FnOnce(&mut KeyQueue) -> T) -> Option<T> {
        let queue = self.queues.get_mut(&key)?;

        let total = self.totals.for_state_mut(&queue.state);
        total.events -= queue.events.len();
        total.bytes -= queue.bytes;

        let result = change(queue);

        let total = self.totals.for_state_mut(&queue.state);
        total.events += queue.events.len();
        total.bytes += queue.bytes;

        Some(result)
    }

    /// Inserts an event in ID order. A new key is `Unlisted` until the caller sets its state.
    pub(super) fn insert(&mut self, event: BoxedEvent) {
        let queue = self.queues.entry(event.key).or_insert_with(|| KeyQueue::for_event(&event));

        let total = self.totals.for_state_mut(&queue.state);
        total.events += 1;
        total.bytes += event.bytes;

        queue.insert(event);
    }

    /// Moves a key's first `count` events to `batch`, counts them as in flight, and doubles the key's limit per batch.
    pub(super) fn take(&mut self, key: Key, count: usize, batch: &mut Vec<BoxedEvent>) {
        self.update(key, |queue| {
            batch.extend(queue.drain(0..count));
            queue.state = State::InFlight;
            queue.in_flight += count;
            queue.max_per_batch = queue.max_per_batch.saturating_mul(2);
        });
    }

    /// Like [`take`](Self::take), for the head alone.
    pub(super) fn take_head(&mut self, key: Key) -> Option<BoxedEvent> {
        let mut batch = Vec::new();
        if self.head(key).is_some() {
            self.take(key, 1, &mut batch);
        }
        batch.pop()
    }

    /// Removes and returns all but the first `keep` events of a key.
    pub(super) fn truncate(&mut self, key: Key, keep: usize) -> Vec<BoxedEvent> {
        let removed = self.update(key, |queue| {
            let len = queue.events.len();
            queue.drain(keep.min(len)..len).collect()
        });
        removed.unwrap_or_default()
    }

    /// Removes a key that has no events.
    pub(super) fn remove(&mut self, key: Key) {
        let Some(queue) = self.queues.remove(&key) else { return };

        // The length of these two lists decides whether more of their keys are dropped from memory, so it should not
        // count removed keys. Such a key has usually just been added, and is therefore at one of the ends.
        let list = match queue.state {
            State::TopicPaused(topic) => self.topic_paused.get_mut(&topic),
            State::TopicSlow(topic) => self.topic_slow.get_mut(&topic),
            _ => None,
        };
        if let Some(list) = list {
            list.pop_back_if(|last| *last == key);
            list.pop_front_if(|first| *first == key);
        }
    }

    /// Sets a key's state, and adds the key to the list for that state. If the key is no longer in flight, it no longer
    /// waits for a write-back either.
    pub(super) fn set_state(&mut self, key: Key, state: State) {
        self.add_to_list(key, &state);

        self.update(key, |queue| {
            if state != State::InFlight {
                queue.awaits_write_back = false;
            }
            queue.state = state;
        });
    }

    fn add_to_list(&mut self, key: Key, state: &State) {
        match state {
            State::Ready => self.ready.push_back(key),
            State::Unlisted | State::InFlight => {}
            State::Delayed(due) => self.delayed.push(Reverse((*due, key))),
            State::TopicPaused(topic) => {
                // To test whether a paused topic has recovered, the head of the key at the front is published. Prefer
                // an event that has not failed yet, because the topic may refuse only some aggregates.
                let has_failed = self.head(key).is_some_and(|head| head.suspicion.has_failed_on_topic());
                let list = self.topic_paused.entry(Arc::clone(topic)).or_default();
                if has_failed { list.push_back(key) } else { list.push_front(key) }
            }
            State::TopicBusy(topic) => self.topic_busy.entry(Arc::clone(topic)).or_default().push_back(key),
            State::TopicSlow(topic) => self.topic_slow.entry(Arc::clone(topic)).or_default().push_back(key),
            State::ConnectionSuspect => self.connection_suspects.push_back(key),
            State::CrashSuspect if self.head(key).is_some_and(|head| head.crashes > 0) => {
                self.repeat_crash_suspects.push_back(key)
            }
            State::CrashSuspect => self.new_crash_suspects.push_back(key),
        }
    }

    /// The number of entries from which [`pop`](Self::pop) chooses, including keys that have since left the state.
    pub(super) fn list_len(&self, state: &State) -> usize {
        match state {
            State::Ready => self.ready.len(),
            State::TopicPaused(topic) => self.topic_paused.get(topic).map_or(0, VecDeque::len),
            State::TopicBusy(topic) => self.topic_busy.get(topic).map_or(0, VecDeque::len),
            State::TopicSlow(topic) => self.topic_slow.get(topic).map_or(0, VecDeque::len),
            State::ConnectionSuspect => self.connection_suspects.len(),
            State::CrashSuspect => self.new_crash_suspects.len() + self.repeat_crash_suspects.len(),
            State::Unlisted | State::InFlight | State::Delayed(_) => 0,
        }
    }

    /// Takes the next key that is in this state off its list. The caller must give it a new state. Delayed keys are
    /// never returned, because they leave by their due time, through [`pop_due`](Self::pop_due).
    pub(super) fn pop(&mut self, state: &State) -> Option<Key> {
        loop {
            let key = match state {
                State::Ready => self.ready.pop_front(),
                State::TopicPaused(topic) => pop_topic(&mut self.topic_paused, topic),
                State::TopicBusy(topic) => pop_topic(&mut self.topic_busy, topic),
                State::TopicSlow(topic) => pop_topic(&mut self.topic_slow, topic),
                State::ConnectionSuspect => self.connection_suspects.pop_front(),
                State::CrashSuspect => {
                    self.new_crash_suspects.pop_front().or_else(|| self.repeat_crash_suspects.pop_front())
                }
                State::Unlisted | State::InFlight | State::Delayed(_) => None,
            }?;

            if self.is_in(key, state) {
                return Some(key);
            }
        }
    }

    /// Undoes [`pop`](Self::pop), so that the key is the next to be taken.
    pub(super) fn return_to_front(&mut self, key: Key, state: &State) {
        let list = match state {
            State::Ready => &mut self.ready,
            State::TopicPaused(topic) => self.topic_paused.entry(Arc::clone(topic)).or_default(),
            State::TopicBusy(topic) => self.topic_busy.entry(Arc::clone(topic)).or_default(),
            State::TopicSlow(topic) => self.topic_slow.entry(Arc::clone(topic)).or_default(),
            State::ConnectionSuspect => &mut self.connection_suspects,
            State::CrashSuspect => &mut self.new_crash_suspects,
            State::Unlisted | State::InFlight | State::Delayed(_) => return,
        };
        list.push_front(key);
    }

    /// Takes the next key whose delay has elapsed. The caller must give it a new state.
    pub(super) fn pop_due(&mut self, now: Instant) -> Option<Key> {
        while self.next_due()? <= now {
            let Reverse((due, key)) = self.delayed.pop()?;
            if self.is_in(key, &State::Delayed(due)) {
                return Some(key);
            }
        }
        None
    }

    pub(super) fn next_due(&self) -> Option<Instant> {
        self.delayed.peek().map(|Reverse((due, _))| *due)
    }

    /// The keys that are listed as delayed, in no particular order.
    pub(super) fn delayed(&self) -> impl ExactSizeIterator<Item = Listed> {
        self.delayed.iter().map(|Reverse((due, key))| Listed { key: *key, state: State::Delayed(*due) })
    }

    /// Removes the entries of keys that are no longer delayed. An event that is blocked until an operator acts is due a
    /// year ahead, so its entry would otherwise remain long after the event is unblocked.
    pub(super) fn prune_delayed(&mut self) {
        self.delayed.retain(|Reverse((due, key))| {
            self.queues.get(key).is_some_and(|queue| queue.state == State::Delayed(*due))
        });
    }

    pub(super) fn busy_topics(&self) -> impl Iterator<Item = &Arc<str>> {
        self.topic_busy.keys()
    }

    pub(super) fn slow_topics(&self) -> impl Iterator<Item = &Arc<str>> {
        self.topic_slow.keys()
    }

    /// The first `count` keys that wait for each paused topic.
    pub(super) fn first_of_paused_topics(&self, count: usize) -> impl Iterator<Item = Listed> {
        self.topic_paused.iter().flat_map(move |(topic, keys)| {
            keys.iter().take(count).map(|key| Listed { key: *key, state: State::TopicPaused(Arc::clone(topic)) })
        })
    }
}

/// An entry in the list for a state. The key may since have left that state.
#[derive(Debug)]
pub(super) struct Listed {
    pub(super) key: Key,
    pub(super) state: State,
}

/// The events of one key.
#[derive(Debug)]
pub(super) struct KeyQueue {
    /// The key's queued events, in ID order. Most keys have one or two, which need no allocation.
    pub(super) events: SmallVec<[BoxedEvent; 2]>,
    /// The store's hash of the events' aggregate.
    pub(super) aggregate: u64,
    /// The partition of the route's events to which the aggregate belongs. Relays own whole buckets.
    pub(super) bucket: u16,
    /// The total size of `events`.
    pub(super) bytes: usize,
    /// How many of the key's events have been taken and have not finished.
    pub(super) in_flight: usize,
    /// The maximum number of this key's events in the next batch. It is lowered when the publisher hands some of them
    /// back because it cannot keep them in order, and doubled with each batch.
    pub(super) max_per_batch: usize,
    pub(super) state: State,
    /// Whether the key is held up because the database has yet to accept the write that stores the failure of its event
    /// in flight. Meanwhile, none of the key's other events is kept in memory.
    pub(super) awaits_write_back: bool,
}

impl KeyQueue {
    /// Creates an empty queue for the event's key.
    fn for_event(event: &Event) -> Self {
        Self {
            events: SmallVec::new(),
            aggregate: event.aggregate,
            bucket: event.bucket,
            bytes: 0,
            in_flight: 0,
            max_per_batch: usize::MAX,
            state: State::Unlisted,
            awaits_write_back: false,
        }
    }

    fn insert(&mut self, event: BoxedEvent) {
        // Newly read events belong at the end. Events that are put back after a publish belong near the start.
        let is_last = self.events.last().is_none_or(|last| last.id() < event.id());
        let index =
            if is_last { self.events.len() } else { self.events.partition_point(|queued| queued.id() < event.id()) };

        self.bytes += event.bytes;
        self.events.insert(index, event);
    }

    fn drain(&mut self, range: Range<usize>) -> impl Iterator<Item = BoxedEvent> {
        self.bytes -= self.events[range.clone()].iter().map(|event| event.bytes).sum::<usize>();
        self.events.drain(range)
    }
}

/// A number of events and their size.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Load {
    pub(crate) events: usize,
    pub(crate) bytes: usize,
}

/// The queued events of all keys.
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

/// Takes the first key of a topic's list. A list that is found empty is removed.
fn pop_topic(lists: &mut BTreeMap<Arc<str>, VecDeque<Key>>, topic: &str) -> Option<Key> {
    let key = lists.get_mut(topic)?.pop_front();
    if key.is_none() {
        lists.remove(topic);
    }
    key
}
