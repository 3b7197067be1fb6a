//! Takes the events of one publish call from the queue.
//!
//! The queue keeps its events by *key*, normally an aggregate, and a key's first queued event is its *head*. A batch
//! takes the heads of several keys, each with some of its successors if the publisher can keep them in order.
//!
//! A *group* is a batch that is sent as one request, and that a consumer handles in one transaction. Its handler is
//! called for each event, unless it is a *batch handler*, which receives the whole group in one call.
//!
//! The caller passes a function `wait_reason`, which says why a head cannot be sent to its topic now. Such a key adds
//! nothing to the batch, and waits for its topic.
//!
//! A key may have more events than fit in memory. What a batch takes is therefore reported to the queue's `Memory`,
//! which reloads the next events in time.

use std::sync::Arc;

use tokio::time::Instant;

use super::search::GroupSearch;
use super::state::State;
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
    is_for_batch_handler: bool,
}

impl<'q> Batch<'q> {
    pub(super) fn new(queue: &'q mut Queue, limits: BatchLimits) -> Self {
        Self { queue, limits, events: Vec::new(), key_count: 0, bytes: 0, is_for_batch_handler: false }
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

            if !self.has_space_for_head(head) {
                self.queue.keys.return_to_front(key, &State::Ready);
                break;
            }

            // An event that may have made the publisher panic gets a batch of its own: this one, or else the next.
            if head.suspicion.has_panicked() {
                if self.events.is_empty() {
                    self.add_key(key, 1, any_successor);
                } else {
                    self.queue.keys.return_to_front(key, &State::Ready);
                }
                break;
            }

            // The successors of an invalid row must wait until it is dead-lettered or blocked.
            let has_usable_successors = !successors.is_empty() && head.defect.is_none();
            let max_count = if has_usable_successors && keeps_order(head) { events_per_key } else { 1 };
            self.add_key(key, max_count, any_successor);
        }

        self.finish()
    }

    /// Fills a group, starting with the head of the first ready key. That event is not checked: the caller must have
    /// looked at it with [`Queue::skip_to_sendable`], and based `group` and `may_join` on it.
    ///
    /// Any other event joins only if `may_join` accepts it, and if it is not suspected of crashing the relay.
    pub(super) fn fill_group(
        mut self,
        group: Group<'_>,
        now: Instant,
        wait_reason: impl Fn(&Event) -> Option<WaitReason>,
        may_join: impl Fn(&Event) -> bool,
    ) -> Vec<BoxedEvent> {
        self.is_for_batch_handler = group.is_for_batch_handler;
        let events_per_key = self.events_per_key_in(group);

        // The search offers the keys that are ready or wait for the group's topic. It gives up after too many skips
        // without a join, and the skipped keys keep their places in the queue.
        let mut search = GroupSearch::new(group.topic);
        while !self.is_full() {
            let Some(key) = search.next_key(|state| self.queue.pop_sendable(state, now, &wait_reason)) else { break };
            // A key that is ready or waits for its topic always has a head.
            let Some(head) = self.queue.keys.head(key) else { continue };

            if !self.has_space_for_head(head) {
                search.skip(key);
                break;
            }

            let is_first = self.events.is_empty();
            let joins = is_first || (!self.queue.is_crash_suspect(head) && may_join(head));
            if joins {
                self.add_key(key, events_per_key, &may_join);
                search.record_join();
            } else {
                search.skip(key);
            }
        }
        search.restore_skipped(&mut self.queue.keys);

        // If the topic is slow, only some of the keys that wait for it are in memory. Replace those that were taken.
        self.queue.memory.refill_reserve_after_group(&self.queue.keys, group.topic, self.key_count, now);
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

    /// Moves a key's head to the batch, and then its successors until one may not join, up to `max_count` in all.
    fn add_key(&mut self, key: Key, max_count: usize, may_join: impl Fn(&Event) -> bool) {
        let Some(entry) = self.queue.keys.get(key) else { return };
        let Some((head, successors)) = entry.events.split_first() else { return };
        let aggregate = entry.aggregate;

        let free_events = self.limits.max_events - self.events.len();
        let allowed = max_count.min(entry.max_per_batch).min(free_events);

        let mut count = 1;
        self.bytes += head.bytes;
        for successor in successors {
            let joins = count < allowed && self.may_add_successor(successor) && may_join(successor);
            if !joins {
                break;
            }
            count += 1;
            self.bytes += successor.bytes;
        }

        self.queue.keys.take_events(key, count, &mut self.events);
        self.key_count += 1;

        let handler_batch_size = self.is_for_batch_handler.then_some(self.limits.max_events);
        self.queue.memory.record_taken(aggregate, count, handler_batch_size);
        self.queue.memory.reload_if_low(&self.queue.keys, key);
    }

    fn is_full(&self) -> bool {
        self.events.len() >= self.limits.max_events || self.key_count >= self.limits.max_keys
    }

    fn has_space_for_head(&self, head: &Event) -> bool {
        let may_exceed = self.events.is_empty() && self.limits.first_may_exceed_bytes;
        self.is_within_max_bytes(head) || may_exceed
    }

    fn may_add_successor(&self, successor: &Event) -> bool {
        self.is_within_max_bytes(successor)
            && successor.may_follow_in_batch()
            && !self.queue.is_crash_suspect(successor)
    }

    fn is_within_max_bytes(&self, event: &Event) -> bool {
        self.bytes + event.bytes <= self.limits.max_bytes
    }

    fn finish(self) -> Vec<BoxedEvent> {
        self.queue.memory.record_batch_size(self.events.len(), self.key_count);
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
    pub(in crate::engine) is_for_batch_handler: bool,
}

/// The `may_join` of an ordinary batch, which has no condition of its own.
fn any_successor(_: &Event) -> bool {
    true
}
