//! Takes a group from the buffer: the heads of several keys, each with some of its successors, to be sent as one
//! request.

use std::sync::Arc;

use super::batch::{Batch, BatchLimits};
use super::keys::Keys;
use super::scheduler::Scheduler;
use super::search::GroupSearch;
use super::state::State;
use crate::engine::event::{BoxedEvent, Event};

/// Describes the group that is to be taken.
#[derive(Debug, Clone, Copy)]
pub(in crate::engine) struct Group<'a> {
    /// The topic of the group's first event, against whose concurrency limit the request counts.
    pub(in crate::engine) topic: &'a Arc<str>,
    /// Whether the consumer's handler takes batches, and so gets the whole group in one call. Other handlers are
    /// called for each event.
    pub(in crate::engine) is_for_batch_handler: bool,
}

/// Takes the next event that can be sent, and others that `may_join` it and are not suspected of crashing the relay.
///
/// If there is a `wait_reason` for a head, its key waits for its topic instead.
pub(super) fn take(
    scheduler: &mut Scheduler<'_>,
    group: Group<'_>,
    limits: BatchLimits,
    wait_reason: impl Fn(&Event) -> Option<State>,
    may_join: impl Fn(&Event) -> bool,
) -> Vec<BoxedEvent> {
    let crash_suspects = scheduler.crash_suspects;
    let may_join_first_event = |event: &Event| !crash_suspects.contains(event) && may_join(event);

    let events_per_key = events_per_key(scheduler.keys, group, limits);
    let mut batch = if group.is_for_batch_handler { Batch::for_batch_handler(limits) } else { Batch::new(limits) };

    // The search offers the keys that are ready or wait for the group's topic. It gives up after too many skips without
    // a join, and the skipped keys keep their places in the buffer.
    let mut search = GroupSearch::new(group.topic);
    while !batch.is_full() {
        let Some(key) = search.pop_next_key(scheduler, &wait_reason) else { break };
        // A key has no events left if they are being released to another relay.
        let Some(buffered) = scheduler.keys.buffered_events(key) else { continue };

        if !batch.has_space_for_head(buffered.head) {
            search.skip(key);
            break;
        }

        if batch.is_empty() || may_join_first_event(buffered.head) {
            let run = batch.longest_run(buffered, events_per_key, may_join_first_event);
            batch.add(scheduler, run);
            search.record_join();
        } else {
            search.skip(key);
        }
    }
    search.restore_skipped(scheduler.keys);

    // If the topic is slow, only some of the keys that wait for it are in memory. Replace those that were taken.
    let taken_keys = batch.key_count();
    scheduler.evictor.refill_after_group(scheduler.keys, scheduler.memory, group.topic, taken_keys, scheduler.now);

    batch.finish(scheduler)
}

/// How many events each key may add to the group.
fn events_per_key(keys: &Keys, group: Group<'_>, limits: BatchLimits) -> usize {
    // A key can be in only one request at a time. If a batch handler's call uses as few keys as possible, the other
    // keys stay available for its concurrent calls.
    if group.is_for_batch_handler {
        return limits.max_events;
    }

    let available_keys = keys.list_len(&State::Ready) + keys.count_busy_or_slow(group.topic);
    limits.events_per_key(available_keys)
}
