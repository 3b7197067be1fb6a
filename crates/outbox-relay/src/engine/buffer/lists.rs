//! For each [`State`], the list of the buffer's keys that wait in it, in the order in which they get their turn.
//!
//! A key that changes its state is not removed from its old list. The caller must therefore check that a key which it
//! gets from a list is still in that state.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, VecDeque};
use std::sync::Arc;

use tokio::time::Instant;

use super::state::State;
use crate::engine::event::{Event, Key};

type List = VecDeque<Key>;

/// The lists of all states. One that names a topic has a list per topic. `New`, `InFlight` and `Failed` have none.
#[derive(Debug, Default)]
pub(super) struct StateLists {
    ready: List,
    topic_paused: BTreeMap<Arc<str>, PausedList>,
    topic_busy: BTreeMap<Arc<str>, List>,
    topic_slow: BTreeMap<Arc<str>, List>,
    connection_suspects: List,
    crash_suspects: List,
    /// The end of the list of crash suspects: keys that get their turn only while `crash_suspects` is empty.
    second_tier_suspects: List,
    /// Delayed keys leave by their due time, the earliest first, so they are in a heap instead of a list.
    delayed: BinaryHeap<Reverse<(Instant, Key)>>,
}

impl StateLists {
    pub(super) fn push_back(&mut self, key: Key, state: &State) {
        if let State::Delayed(due) = state {
            self.delayed.push(Reverse((*due, key)));
        } else if let Some(list) = self.get_or_create(state) {
            list.push_back(key);
        }
    }

    /// Makes the key the next that [`pop_front`](Self::pop_front) returns for this state.
    pub(super) fn push_front(&mut self, key: Key, state: &State) {
        if let Some(list) = self.get_or_create(state) {
            list.push_front(key);
        }
    }

    pub(super) fn push_for_paused_topic(&mut self, topic: &Arc<str>, head: &Event) {
        let list = self.topic_paused.entry(Arc::clone(topic)).or_default();
        if head.has_failed() {
            list.failed.push_back(head.key);
        } else {
            list.fresh.insert((head.id(), head.key));
        }
    }

    /// Takes the key that a paused topic needs least. It keeps one that has failed, and one that has not.
    pub(super) fn pop_spare_of_paused_topic(&mut self, topic: &str) -> Option<Key> {
        let list = self.topic_paused.get_mut(topic)?;
        if list.fresh.len() > 1 {
            list.fresh.pop_first().map(|(_, key)| key)
        } else if list.failed.len() > 1 {
            list.failed.pop_back()
        } else {
            None
        }
    }

    pub(super) fn pop_failed_of_paused_topic(&mut self, topic: &str) -> Option<Key> {
        self.topic_paused.get_mut(topic)?.failed.pop_front()
    }

    /// Adds a crash suspect to the second tier, which stays behind the ordinary ones, even those that are added later.
    pub(super) fn push_second_tier_suspect(&mut self, key: Key) {
        self.second_tier_suspects.push_back(key);
    }

    fn get_or_create(&mut self, state: &State) -> Option<&mut List> {
        match state {
            State::Ready => Some(&mut self.ready),
            State::TopicBusy(topic) => Some(self.topic_busy.entry(Arc::clone(topic)).or_default()),
            State::TopicSlow(topic) => Some(self.topic_slow.entry(Arc::clone(topic)).or_default()),
            State::ConnectionSuspect => Some(&mut self.connection_suspects),
            State::CrashSuspect => Some(&mut self.crash_suspects),
            State::New | State::InFlight | State::Failed | State::Delayed(_) | State::TopicPaused(_) => None,
        }
    }

    /// Takes the first key off a state's list. Delayed keys leave through [`pop_due`](Self::pop_due) instead.
    pub(super) fn pop_front(&mut self, state: &State) -> Option<Key> {
        match state {
            State::Ready => self.ready.pop_front(),
            State::TopicPaused(topic) => {
                let list = self.topic_paused.get_mut(topic)?;
                let key = list.fresh.pop_last().map(|(_, key)| key).or_else(|| list.failed.pop_front());
                if key.is_none() {
                    self.topic_paused.remove(topic);
                }
                key
            }
            State::TopicBusy(topic) => pop_front_of_topic(&mut self.topic_busy, topic),
            State::TopicSlow(topic) => pop_front_of_topic(&mut self.topic_slow, topic),
            State::ConnectionSuspect => self.connection_suspects.pop_front(),
            State::CrashSuspect => self.crash_suspects.pop_front().or_else(|| self.second_tier_suspects.pop_front()),
            State::New | State::InFlight | State::Failed | State::Delayed(_) => None,
        }
    }

    /// The number of keys that [`pop_front`](Self::pop_front) can return for this state.
    pub(super) fn len(&self, state: &State) -> usize {
        match state {
            State::Ready => self.ready.len(),
            State::TopicPaused(topic) => self.topic_paused.get(topic).map_or(0, PausedList::len),
            State::TopicBusy(topic) => self.topic_busy.get(topic).map_or(0, List::len),
            State::TopicSlow(topic) => self.topic_slow.get(topic).map_or(0, List::len),
            State::ConnectionSuspect => self.connection_suspects.len(),
            State::CrashSuspect => self.crash_suspects.len() + self.second_tier_suspects.len(),
            State::New | State::InFlight | State::Failed | State::Delayed(_) => 0,
        }
    }

    /// Removes a key that has left the buffer from the list of a slow topic, if it is at one of the ends.
    ///
    /// `Evictor` drops such a topic's keys until only a few are left, and counts them with [`len`](Self::len). That
    /// should not include the dropped ones. A key is usually dropped just after it was added, so the ends are enough.
    pub(super) fn remove_from_ends(&mut self, key: Key, state: &State) {
        if let State::TopicSlow(topic) = state
            && let Some(list) = self.topic_slow.get_mut(topic)
        {
            list.pop_back_if(|last| *last == key);
            list.pop_front_if(|first| *first == key);
        }
    }

    /// When the first delayed key is due.
    pub(super) fn next_due(&self) -> Option<Instant> {
        self.delayed.peek().map(|Reverse((due, _))| *due)
    }

    /// Takes the first delayed key, if it is due.
    pub(super) fn pop_due(&mut self, now: Instant) -> Option<(Instant, Key)> {
        if self.next_due()? > now {
            return None;
        }

        self.delayed.pop().map(|Reverse(delayed)| delayed)
    }

    pub(super) fn busy_topics(&self) -> impl Iterator<Item = &Arc<str>> {
        self.topic_busy.keys()
    }

    pub(super) fn slow_topics(&self) -> impl Iterator<Item = &Arc<str>> {
        self.topic_slow.keys()
    }

    /// The first `count` keys that wait for each paused topic.
    pub(super) fn first_of_paused_topics(&self, count: usize) -> impl Iterator<Item = Key> {
        self.topic_paused.values().flat_map(move |list| {
            let fresh = list.fresh.iter().rev().map(|(_, key)| *key);
            list.failed.iter().copied().take(count).chain(fresh.take(count))
        })
    }
}

/// The keys that wait for a paused topic. The topic may refuse only some aggregates, so its probe is the newest head
/// that has never failed. Without any, the others take turns.
#[derive(Debug, Default)]
struct PausedList {
    /// By the row ID of the head.
    fresh: BTreeSet<(i64, Key)>,
    failed: List,
}

impl PausedList {
    fn len(&self) -> usize {
        self.fresh.len() + self.failed.len()
    }
}

/// Takes the first key of a topic's list. A list that is found empty is removed.
fn pop_front_of_topic(lists: &mut BTreeMap<Arc<str>, List>, topic: &str) -> Option<Key> {
    let key = lists.get_mut(topic)?.pop_front();
    if key.is_none() {
        lists.remove(topic);
    }
    key
}
