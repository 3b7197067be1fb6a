//! Moves the buffer's keys from one [`State`] to the next.
//!
//! A key waits for its turn in its state's list. Popping a key takes it off the list, but does not change its state.
//! Whoever pops a key must therefore take its events or put it on a list again.
//!
//! Memory follows the state. A stuck key has events spilled, and may be evicted. Any other key has its spilled events
//! reloaded in time.

use std::sync::Arc;

use tokio::time::Instant;

use super::crash_suspects::CrashSuspects;
use super::eviction::Evictor;
use super::keys::Keys;
use super::memory::Memory;
use super::retries::Retries;
use super::state::State;
use crate::RouteConfig;
use crate::engine::event::{Event, Key};

/// The parts of the buffer that a change of state involves, borrowed for one operation.
pub(super) struct Scheduler<'q> {
    pub(super) config: &'q RouteConfig,
    pub(super) keys: &'q mut Keys,
    pub(super) memory: &'q mut Memory,
    pub(super) evictor: &'q mut Evictor,
    pub(super) retries: &'q mut Retries,
    pub(super) crash_suspects: &'q CrashSuspects,
    pub(super) now: Instant,
}

impl Scheduler<'_> {
    /// Derives a key's state from its head, or removes the key if it has no events left.
    pub(super) fn update_state(&mut self, key: Key) {
        let Some(entry) = self.keys.get(key) else { return };
        if entry.in_flight > 0 {
            // The state stays, but the key may need its spilled events soon.
            self.memory.reload_if_low(self.keys, key);
            return;
        }

        let Some(head) = entry.events.first() else {
            // If the key has spilled events, it needs them now.
            self.memory.spilled.request_reload(entry.aggregate);
            self.keys.remove_key(key);
            return;
        };

        let is_held = self.retries.holds(head, self.now);
        let next = if is_held { State::Failed } else { entry.state.next(head, self.crash_suspects, self.now) };
        self.move_to(key, next);
    }

    /// Pops the next key in this state whose head can be sent. A key for whose head there is a `wait_reason` is passed
    /// over, and moves to the state in which it waits for its topic. That must be a different state.
    pub(super) fn pop_sendable(&mut self, state: &State, wait_reason: impl Fn(&Event) -> Option<State>) -> Option<Key> {
        while let Some(key) = self.keys.pop_key(state) {
            let Some(head) = self.keys.head(key) else { return Some(key) };

            let Some(next) = wait_reason(head) else { return Some(key) };
            self.move_to(key, next);
        }
        None
    }

    /// Ends the delays that have elapsed, both of keys in memory and of evicted ones.
    pub(super) fn wake_due(&mut self) {
        while let Some(key) = self.keys.pop_due_key(self.now) {
            self.update_state(key);
        }

        for key in self.retries.release(self.now) {
            // An operator may have changed a blocked event or its successors, so those are never sent from memory.
            if self.keys.head(key).is_some_and(|head| !head.is_blocked) {
                self.update_state(key);
            } else {
                self.read_again(key);
            }
        }

        self.memory.spilled.request_due_reloads(self.now);
    }

    /// Replaces all events of a key in `Retries` with their stored state.
    pub(super) fn read_again(&mut self, key: Key) {
        let Some(aggregate) = self.retries.get(key).map(|entry| entry.aggregate) else { return };
        self.memory.spill_all(self.keys, key);
        self.update_state(key);
        self.memory.spilled.reload_early(aggregate, self.now);
    }

    /// Wakes the next key that waits for one of the topic's requests to end. Returns 1, or 0 if there is none.
    pub(super) fn wake_one_busy_or_slow(&mut self, topic: &Arc<str>) -> usize {
        // Most keys that wait for a slow topic may have been evicted. Those in memory must not run out.
        self.evictor.refill_before_wake(self.keys, self.memory, topic, self.now);

        let woken = self.wake(&State::TopicSlow(Arc::clone(topic)), 1);
        if woken > 0 {
            return woken;
        }
        self.wake(&State::TopicBusy(Arc::clone(topic)), 1)
    }

    /// Ends the wait of all keys of a topic that has resumed. One that has failed goes first: if it fails again, the
    /// topic refuses only some events, and need not pause for the next of them.
    pub(super) fn wake_paused(&mut self, topic: &Arc<str>) {
        if let Some(key) = self.keys.pop_failed_of_paused_topic(topic) {
            self.end_wait(key);
        }
        self.wake_all(&State::TopicPaused(Arc::clone(topic)));
    }

    /// Ends the wait of all keys that are in this state, and returns their number.
    pub(super) fn wake_all(&mut self, state: &State) -> usize {
        self.wake(state, usize::MAX)
    }

    fn wake(&mut self, state: &State, max_keys: usize) -> usize {
        // Pop all keys first, because some may enter the same state again.
        let popped: Vec<_> = std::iter::from_fn(|| self.keys.pop_key(state)).take(max_keys).collect();

        for &key in &popped {
            self.end_wait(key);
        }
        popped.len()
    }

    /// Gives a popped key its next state. It needs a place in a list even if that state is the same.
    fn end_wait(&mut self, key: Key) {
        if let Some(head) = self.keys.head(key) {
            self.enter(key, State::after_wait(head, self.crash_suspects, self.now));
        }
    }

    /// Has a key enter a state, unless it is in that state already.
    fn move_to(&mut self, key: Key, state: State) {
        if self.keys.is_in(key, &state) {
            // The key keeps its place, but it may have gained or lost events.
            self.adjust_memory(key);
        } else {
            self.enter(key, state);
        }
    }

    /// Sets a key's state, and adds the key to that state's list.
    fn enter(&mut self, key: Key, state: State) {
        if matches!(state, State::TopicPaused(_)) {
            self.retries.record_topic_wait(key);
        }
        if state.is_stuck() {
            self.memory.shrink_for_wait(self.keys, key);
        }

        self.keys.enter_state(key, state);
        self.adjust_memory(key);
    }

    /// Evicts a stuck key if memory is short, and requests a reload for any other key that is running out of events.
    fn adjust_memory(&mut self, key: Key) {
        self.evictor.evict_if_over_budget(self.keys, self.memory, key, self.now);
        self.memory.reload_if_low(self.keys, key);
    }
}
