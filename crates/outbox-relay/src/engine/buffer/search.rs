//! The order in which a group looks for keys that may join it.
//!
//! The buffer keeps a list of the keys in each state. The search pops keys from these lists, in this order:
//!
//! 1. The ready keys, but only for the group's first key.
//! 2. The keys that wait because the group's topic is slow or busy, since they have waited longest.
//! 3. The other ready keys.
//!
//! A key that may not join the group is skipped, and returns to its old place when the search ends.

use std::sync::Arc;

use super::keys::Keys;
use super::scheduler::Scheduler;
use super::state::State;
use crate::engine::event::{Event, Key};

/// The search leaves a list after skipping this many keys in a row, which bounds the work for each event.
const MAX_SKIPPED_KEYS: usize = 128;

/// The progress of one group's search.
pub(super) struct GroupSearch {
    /// The states whose lists are searched, in order.
    lists: [State; 4],
    /// The index of the list that is being searched.
    current: usize,
    has_first_key: bool,
    skipped: Vec<Skipped>,
    skipped_in_a_row: usize,
}

impl GroupSearch {
    pub(super) fn new(topic: &Arc<str>) -> Self {
        let lists =
            [State::Ready, State::TopicSlow(Arc::clone(topic)), State::TopicBusy(Arc::clone(topic)), State::Ready];
        Self { lists, current: 0, has_first_key: false, skipped: Vec::new(), skipped_in_a_row: 0 }
    }

    /// Pops the next key that could join the group. If there is a `wait_reason` for a key's first event, that key waits
    /// for its topic instead.
    pub(super) fn pop_next_key(
        &mut self,
        scheduler: &mut Scheduler<'_>,
        wait_reason: impl Fn(&Event) -> Option<State>,
    ) -> Option<Key> {
        loop {
            if self.skipped_in_a_row < MAX_SKIPPED_KEYS
                && let Some(key) = scheduler.pop_sendable(&self.lists[self.current], &wait_reason)
            {
                return Some(key);
            }

            if self.is_last_list() {
                return None;
            }
            self.current += 1;
            self.skipped_in_a_row = 0;
        }
    }

    fn is_last_list(&self) -> bool {
        self.current + 1 == self.lists.len()
    }

    /// Records that a key of the current list has joined the group. After the first, the search moves to the next list.
    pub(super) fn record_join(&mut self) {
        self.skipped_in_a_row = 0;

        if !self.has_first_key && !self.is_last_list() {
            self.current += 1;
        }
        self.has_first_key = true;
    }

    /// Records that a key of the current list does not join the group.
    pub(super) fn skip(&mut self, key: Key) {
        self.skipped.push(Skipped { key, list: self.current });
        self.skipped_in_a_row += 1;
    }

    /// Returns the skipped keys to the front of their lists. The last goes first, which restores their original order.
    pub(super) fn restore_skipped(self, keys: &mut Keys) {
        for skipped in self.skipped.iter().rev() {
            keys.return_to_front(skipped.key, &self.lists[skipped.list]);
        }
    }
}

struct Skipped {
    key: Key,
    /// The index of the list that the key came from.
    list: usize,
}
