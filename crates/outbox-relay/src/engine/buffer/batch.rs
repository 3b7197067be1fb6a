//! Takes the events of one publish call from the buffer.
//!
//! A batch takes a run of consecutive events from each of several keys: the head, and some of its successors if the
//! publisher can keep them in order.
//!
//! A key may have more events than fit in memory. What a batch takes is therefore reported to the buffer's `Memory`,
//! which reloads the next events in time.

use super::keys::BufferedEvents;
use super::scheduler::Scheduler;
use super::state::State;
use crate::engine::event::{AggregateHash, BoxedEvent, Event, Key};

/// A key may always add this many events to an order-preserving batch, however many other keys are ready.
const MIN_EVENTS_PER_KEY: usize = 16;

/// Takes a batch from the ready keys, round robin.
///
/// If there is a `wait_reason` for a head, its key waits for its topic instead. `keeps_order` says whether the
/// publisher can keep a head and its successors in order within one call.
pub(super) fn take(
    scheduler: &mut Scheduler<'_>,
    limits: BatchLimits,
    wait_reason: impl Fn(&Event) -> Option<State>,
    keeps_order: impl Fn(&Event) -> bool,
) -> Vec<BoxedEvent> {
    let events_per_key = limits.events_per_key(scheduler.keys.list_len(&State::Ready));
    let mut batch = Batch::new(limits);

    while !batch.is_full() {
        let Some(key) = scheduler.pop_sendable(&State::Ready, &wait_reason) else { break };
        // A key has no events left if they are being released to another relay.
        let Some(buffered) = scheduler.keys.buffered_events(key) else { continue };
        let head = buffered.head;

        // An event that may have made the publisher panic gets a batch of its own.
        let needs_own_batch = head.suspicion.has_panicked();
        let waits_for_next_batch = !batch.has_space_for_head(head) || (needs_own_batch && !batch.is_empty());
        if waits_for_next_batch {
            scheduler.keys.return_to_front(key, &State::Ready);
            break;
        }
        if needs_own_batch {
            let run = Run::head_only(head);
            batch.add(scheduler, run);
            break;
        }

        // The successors of a row with a defect must wait until it is dead-lettered. Those of a failed event wait
        // until it has succeeded.
        let is_expected_to_fail = head.defect.is_some() || head.is_waiting();
        let may_add_successors = !buffered.successors.is_empty() && !is_expected_to_fail && keeps_order(head);
        let run = if may_add_successors {
            batch.longest_run(buffered, events_per_key, |successor| !scheduler.crash_suspects.contains(successor))
        } else {
            Run::head_only(head)
        };
        batch.add(scheduler, run);
    }

    batch.finish(scheduler)
}

/// The events taken so far for one publish call.
pub(super) struct Batch {
    limits: BatchLimits,
    /// Set if a consumer's handler gets the whole batch in one call, and wants this many events per call. `Memory` then
    /// keeps enough of a key's events to fill the next call.
    handler_batch_size: Option<usize>,
    events: Vec<BoxedEvent>,
    /// The number of keys that have added events.
    key_count: usize,
    bytes: usize,
}

impl Batch {
    pub(super) fn new(limits: BatchLimits) -> Self {
        Self { limits, handler_batch_size: None, events: Vec::new(), key_count: 0, bytes: 0 }
    }

    /// Begins a batch that a consumer's handler gets in one call.
    pub(super) fn for_batch_handler(limits: BatchLimits) -> Self {
        Self { handler_batch_size: Some(limits.max_events), ..Self::new(limits) }
    }

    pub(super) fn key_count(&self) -> usize {
        self.key_count
    }

    pub(super) fn is_empty(&self) -> bool {
        self.events.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.events.len() >= self.limits.max_events || self.key_count >= self.limits.max_keys
    }

    pub(super) fn has_space_for_head(&self, head: &Event) -> bool {
        let may_exceed = self.is_empty() && self.limits.first_may_exceed_bytes;
        self.has_space_for(head.bytes) || may_exceed
    }

    fn has_space_for(&self, bytes: usize) -> bool {
        self.bytes + bytes <= self.limits.max_bytes
    }

    /// Chooses a key's head, and then its successors until one does not fit or may not join, up to `max_events` in all.
    pub(super) fn longest_run(
        &self,
        buffered: BufferedEvents<'_>,
        max_events: usize,
        may_join: impl Fn(&Event) -> bool,
    ) -> Run {
        let free_events = self.limits.max_events - self.events.len();
        let allowed_events = max_events.min(buffered.max_per_batch).min(free_events);

        let mut run = Run::head_only(buffered.head);
        for successor in buffered.successors {
            let fits = run.events < allowed_events && self.has_space_for(run.bytes + successor.bytes);
            let joins = fits && successor.may_follow_in_batch() && may_join(successor);
            if !joins {
                break;
            }
            run.events += 1;
            run.bytes += successor.bytes;
        }

        run
    }

    /// Moves the events of a run from the buffer to the batch.
    pub(super) fn add(&mut self, scheduler: &mut Scheduler<'_>, run: Run) {
        scheduler.keys.take_events(run.key, run.events, &mut self.events);
        self.key_count += 1;
        self.bytes += run.bytes;

        scheduler.memory.record_taken(run.aggregate, run.events, self.handler_batch_size);
        scheduler.memory.reload_if_low(scheduler.keys, run.key);
    }

    pub(super) fn finish(self, scheduler: &mut Scheduler<'_>) -> Vec<BoxedEvent> {
        scheduler.memory.limits.record_batch(self.events.len(), self.key_count);
        self.events
    }
}

/// The first few buffered events of one key.
#[derive(Debug, Clone, Copy)]
pub(super) struct Run {
    key: Key,
    aggregate: AggregateHash,
    events: usize,
    bytes: usize,
}

impl Run {
    fn head_only(head: &Event) -> Self {
        Self { key: head.key, aggregate: head.aggregate, events: 1, bytes: head.bytes }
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
    pub(super) fn events_per_key(self, available_keys: usize) -> usize {
        let keys = available_keys.min(self.max_keys).max(1);
        self.max_events.div_ceil(keys).max(MIN_EVENTS_PER_KEY)
    }
}
