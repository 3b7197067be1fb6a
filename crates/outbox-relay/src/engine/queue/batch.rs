//! Takes the events of one publish call from the queue.
//!
//! The queue keeps its events by *key*, normally an aggregate, and a key's first queued event is its *head*. A batch
//! takes the heads of several keys, each with some of its successors if the publisher can keep them in order. A *group*
//! is a batch that is sent as one request, and that a consumer handles in one transaction.
//!
//! The caller passes a function `wait_reason`, which says why a head cannot be sent to its topic now. Such a key adds
//! nothing to the batch, and waits for its topic.
//!
//! Each key that adds events is also reported to the queue's `Memory`. If the key has more events than fit in memory,
//! `Memory` can then load the next ones in time.

use std::sync::Arc;

use tokio::time::Instant;

use super::keys::State;
use super::search::GroupSearch;
use super::{Queue, WaitReason};
use crate::engine::event::{BoxedEvent, Event, Key};

/// A key may always add this many events to an order-preserving batch, however many other keys are ready.
const MIN_EVENTS_PER_KEY: usize = 16;

/// The events taken so far for one publish call.
pub(super) struct Batch<'q> {
    queue: &'q mut Queue,
    limits: BatchLimits,
    events: Vec<BoxedEvent>,
    /// The number of keys that have added events.
    key_count: usize,
    bytes: usize,
    /// Set if a batch handler receives the events. It is the number of events that the handler should get per call.
    handler_batch_size: Option<usize>,
}

impl<'q> Batch<'q> {
    pub(super) fn new(queue: &'q mut Queue, limits: BatchLimits) -> Self {
        Self { queue, limits, events: Vec::new(), key_count: 0, bytes: 0, handler_batch_size: None }
    }

    /// Fills an ordinary batch from the ready keys, round robin. `keeps_order` says whether the publisher can keep a
    /// head and its successors in order within one call.
    pub(super) fn fill(
        mut self,
        now: Instant,
        wait_reason: impl Fn(&Event) -> Option<WaitReason>,
        keeps_order: impl Fn(&Event) -> bool,
    ) -> Vec<BoxedEvent> {
        let events_per_key = self.limits.events_per_key(self.queue.ready_keys());

        while !self.is_full() {
            let Some(key) = self.queue.pop_sendable(&State::Ready, now, &wait_reason) else { break };
            // A ready key always has a head.
            let Some((head, successors)) = self.queue.keys.head_and_successors(key) else { continue };

            // An event that may have made the publisher panic is sent in a batch of its own.
            let needs_own_batch = head.suspicion.has_panicked();
            if !self.fits(head) || (needs_own_batch && !self.events.is_empty()) {
                self.queue.keys.return_to_front(key, &State::Ready);
                break;
            }

            // An event with an invalid row is taken without its successors, which must wait until it is dead-lettered
            // or blocked.
            let is_valid = head.defect.is_none();
            let adds_successors = !successors.is_empty() && !needs_own_batch && is_valid && keeps_order(head);
            let max_events = if adds_successors { events_per_key } else { 1 };
            self.add_key(key, max_events, |_| true);

            if needs_own_batch {
                break;
            }
        }

        self.finish()
    }

    /// Fills a group. The caller has chosen the head of the first ready key as its first event. Any other event joins
    /// only if `may_join` accepts it, and if it is not suspected of crashing the relay. A key whose head does not join
    /// keeps its place in the queue.
    pub(super) fn fill_group(
        mut self,
        group: Group<'_>,
        now: Instant,
        wait_reason: impl Fn(&Event) -> Option<WaitReason>,
        may_join: impl Fn(&Event) -> bool,
    ) -> Vec<BoxedEvent> {
        let events_per_key = self.events_per_key_in(group);
        if group.is_for_batch_handler {
            self.handler_batch_size = Some(self.limits.max_events);
        }

        let mut search = GroupSearch::new(group.topic);
        while !self.is_full() {
            let Some(key) = search.next_key(|state| self.queue.pop_sendable(state, now, &wait_reason)) else { break };
            // A key that is ready or waits for its topic always has a head.
            let Some(head) = self.queue.keys.head(key) else { continue };

            if !self.fits(head) {
                search.skip(key);
                break;
            }

            if self.events.is_empty() {
                self.add_key(key, events_per_key, &may_join);
                search.record_first_key();
            } else if !self.queue.is_crash_suspect(head) && may_join(head) {
                self.add_key(key, events_per_key, &may_join);
                search.record_join();
            } else {
                search.skip(key);
            }
        }
        search.restore_skipped(&mut self.queue.keys);

        self.queue.memory.refill_handler_reserve(&self.queue.keys, group.topic, self.key_count, now);
        self.finish()
    }

    /// How many events each key may add to a group.
    fn events_per_key_in(&self, group: Group<'_>) -> usize {
        // A key can be in only one request at a time. If a batch handler's call uses as few keys as possible, the other
        // keys stay available for its concurrent calls.
        if group.is_for_batch_handler {
            return self.limits.max_events;
        }

        let available_keys = self.queue.ready_keys() + self.queue.keys_waiting_for_request(group.topic);
        self.limits.events_per_key(available_keys)
    }

    /// Moves a key's head to the batch, and then its successors until one may not join, up to `max_events` in all.
    fn add_key(&mut self, key: Key, max_events: usize, may_join: impl Fn(&Event) -> bool) {
        let Some(key_queue) = self.queue.keys.get(key) else { return };
        let Some((head, successors)) = key_queue.events.split_first() else { return };
        let aggregate = key_queue.aggregate;

        let free_events = self.limits.max_events - self.events.len();
        let max_events = max_events.min(key_queue.max_per_batch).min(free_events);

        let mut count = 1;
        self.bytes += head.bytes;
        for next in successors {
            let fits = count < max_events && self.bytes + next.bytes <= self.limits.max_bytes;
            if !fits || !next.may_follow_in_batch() || self.queue.is_crash_suspect(next) || !may_join(next) {
                break;
            }
            count += 1;
            self.bytes += next.bytes;
        }

        self.queue.keys.take(key, count, &mut self.events);
        self.key_count += 1;

        // The more events a batch takes from a key, the more of them are kept in memory for the next batches.
        if self.queue.is_ordered {
            self.queue.memory.spill.record_batch(aggregate, count, self.handler_batch_size);
        }
        self.queue.memory.reload_if_low(&self.queue.keys, key);
    }

    fn is_full(&self) -> bool {
        self.events.len() >= self.limits.max_events || self.key_count >= self.limits.max_keys
    }

    /// Whether the byte limit allows this event.
    fn fits(&self, event: &Event) -> bool {
        let may_exceed = self.events.is_empty() && self.limits.first_may_exceed_bytes;
        self.bytes + event.bytes <= self.limits.max_bytes || may_exceed
    }

    fn finish(self) -> Vec<BoxedEvent> {
        self.queue.memory.limits.record_batch(self.events.len(), self.key_count);
        self.events
    }
}

/// The limits of one batch.
#[derive(Debug, Clone, Copy)]
pub(in crate::engine) struct BatchLimits {
    pub(in crate::engine) max_events: usize,
    pub(in crate::engine) max_keys: usize,
    pub(in crate::engine) max_bytes: usize,
    /// Whether the first event may exceed `max_bytes`, because nothing else is in flight.
    pub(in crate::engine) first_may_exceed_bytes: bool,
}

impl BatchLimits {
    /// How many events each key may add if this many keys are available. Taking equally many from each keeps a batch's
    /// IDs close together, so the store can delete them as a range.
    fn events_per_key(self, available_keys: usize) -> usize {
        let keys = available_keys.min(self.max_keys).max(1);
        self.max_events.div_ceil(keys).max(MIN_EVENTS_PER_KEY)
    }
}

/// Describes the group that is to be taken.
#[derive(Debug, Clone, Copy)]
pub(in crate::engine) struct Group<'a> {
    /// The topic of the group's first event, against whose concurrency limit the request counts.
    pub(in crate::engine) topic: &'a Arc<str>,
    /// Whether the group goes to a batch handler, which receives all its events in one call.
    pub(in crate::engine) is_for_batch_handler: bool,
}
