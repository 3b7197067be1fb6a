//! Brings waiting events up to date with the store, in case an operator has retried or deleted them.
//!
//! [`page`] lists some of these events. The caller reads their stored state, and passes each to [`apply`]. Only a key's
//! head is checked.

use std::ops::Bound;

use outbox_core::{EventId, RetryState, Retrying};

use super::keys::Keys;
use super::lists::Listed;
use super::scheduler::Scheduler;
use super::state::State;
use super::waiters::{Blocked, SpilledWaiters};
use crate::engine::event::{BoxedEvent, Event, Key};

/// How many waiting events of each paused topic are checked against the store, to notice that an operator deleted them.
const REFRESHED_PER_TOPIC: usize = 100;

/// A waiting event whose stored state is to be checked.
#[derive(Debug)]
pub(in crate::engine) struct Waiting {
    pub(in crate::engine) id: i64,
    pub(in crate::engine) event_id: EventId,
    /// The event's key and the key's state at the time of listing, or `None` if the event is spilled.
    queued: Option<Listed>,
}

/// What is left for the caller to do with a refreshed event.
#[derive(Debug)]
pub(in crate::engine) enum Refreshed {
    Done,
    /// An operator has deleted the event's row. The event now counts as in flight. The caller must remove its leftover
    /// retry row, and then pass it to `Queue::finish`.
    Deleted(BoxedEvent),
}

/// Returns up to `max` events, from three sources in this order:
///
/// 1. the delayed and blocked events in memory;
/// 2. the blocked events that were spilled;
/// 3. the first events that wait for each paused topic.
///
/// `offset` pages through the first two as one list. The third always starts at its beginning.
pub(super) fn page(keys: &Keys, spilled: &SpilledWaiters, offset: usize, max: usize) -> Vec<Waiting> {
    let lists = keys.lists();
    let delayed = lists.delayed().skip(offset).filter_map(|listed| waiting_head(keys, listed));

    let blocked_offset = offset.saturating_sub(lists.delayed().len());
    let spilled_blocked = spilled.blocked().iter().skip(blocked_offset).map(|(&id, event)| waiting_spilled(id, event));

    let topic_paused =
        lists.first_of_paused_topics(REFRESHED_PER_TOPIC).filter_map(|listed| waiting_head(keys, listed));

    delayed.chain(spilled_blocked).chain(topic_paused).take(max).collect()
}

/// Returns the first `max` delayed and blocked events with row IDs above `after_id`, in order. Unlike an offset, an ID
/// skips no event when others are unblocked or evicted between two pages.
pub(super) fn page_after(keys: &Keys, spilled: &SpilledWaiters, after_id: i64, max: usize) -> Vec<Waiting> {
    let delayed = keys.lists().delayed().filter_map(|listed| waiting_head(keys, listed));
    let spilled_blocked = spilled.blocked().range((Bound::Excluded(after_id), Bound::Unbounded)).take(max);

    let mut events: Vec<Waiting> = delayed.filter(|event| event.id > after_id).collect();
    events.extend(spilled_blocked.map(|(&id, event)| waiting_spilled(id, event)));
    events.sort_unstable_by_key(|event| event.id);
    events.truncate(max);
    events
}

const fn waiting_spilled(id: i64, blocked: &Blocked) -> Waiting {
    Waiting { id, event_id: blocked.event_id, queued: None }
}

fn waiting_head(keys: &Keys, listed: Listed) -> Option<Waiting> {
    let head = head_of(keys, &listed)?;
    Some(Waiting { id: head.id(), event_id: head.envelope.event_id, queued: Some(listed) })
}

/// Returns the head of a listed key, unless the key has left that state.
fn head_of<'k>(keys: &'k Keys, listed: &Listed) -> Option<&'k Event> {
    if keys.is_in(listed.key, &listed.state) { keys.head(listed.key) } else { None }
}

/// Applies the stored state of an event that [`page`] has listed.
pub(super) fn apply(scheduler: &mut Scheduler<'_>, waiting: &Waiting, stored: RetryState) -> Refreshed {
    let Some(listed) = &waiting.queued else {
        // A spilled event is listed only if it was blocked.
        if !is_blocked(stored) {
            scheduler.evictor.reload_unblocked(scheduler.memory, waiting.id, scheduler.now);
        }
        return Refreshed::Done;
    };

    // If the key has moved on while the store was being read, the event was published again, and the stored state is
    // out of date.
    let is_still_waiting = head_of(scheduler.keys, listed).is_some_and(|head| head.id() == waiting.id);
    if !is_still_waiting {
        return Refreshed::Done;
    }

    match stored {
        RetryState::Gone => take_deleted_head(scheduler, listed.key),
        RetryState::Clear => update_head(scheduler, listed, None),
        RetryState::Waiting(retry_row) => update_head(scheduler, listed, Some(retry_row)),
    }
}

fn is_blocked(stored: RetryState) -> bool {
    matches!(stored, RetryState::Waiting(retry_row) if retry_row.blocked.is_some())
}

fn take_deleted_head(scheduler: &mut Scheduler<'_>, key: Key) -> Refreshed {
    // The operator may also have changed or deleted the later events. Spilling them has their current state read again.
    scheduler.memory.spill_all_but(scheduler.keys, key, 1);

    match scheduler.keys.take_head(key) {
        Some(deleted) => Refreshed::Deleted(deleted),
        None => Refreshed::Done,
    }
}

/// Applies the retry row of a head that still exists. `None` means that it has no such row.
fn update_head(scheduler: &mut Scheduler<'_>, listed: &Listed, retry_row: Option<Retrying>) -> Refreshed {
    let key = listed.key;

    let was_blocked = scheduler.keys.head(key).is_some_and(Event::is_blocked);
    let is_blocked = retry_row.is_some_and(|row| row.blocked.is_some());
    if was_blocked && !is_blocked {
        read_again(scheduler, key);
        return Refreshed::Done;
    }

    // A key that waits for a paused topic is checked only for the deletion or unblocking of its head.
    if let State::Delayed(_) = listed.state {
        scheduler.keys.update(key, |entry| entry.events[0].apply_retry_row(retry_row, scheduler.now));
        scheduler.update_state(key);
    }
    Refreshed::Done
}

/// Replaces all events of a key with their stored state. An operator who unblocks an event has often corrected it
/// first, and may have changed or deleted its successors.
fn read_again(scheduler: &mut Scheduler<'_>, key: Key) {
    let Some(aggregate) = scheduler.keys.get(key).map(|entry| entry.aggregate) else { return };

    scheduler.memory.spill_all(scheduler.keys, key);
    scheduler.update_state(key);

    // On an unordered route, the aggregate's reload may be postponed for another of its events.
    scheduler.memory.spilled.reload_early(aggregate, scheduler.now);
}
