//! Brings waiting events up to date with the store, in case an operator has retried, postponed or deleted them.
//!
//! The caller lists some of these events, reads their stored state, and passes each to [`apply`].

use std::time::Duration;

use outbox_core::{EventId, RetryState};

use super::keys::Keys;
use super::retries::{Entry, Phase};
use super::scheduler::Scheduler;
use super::state::State;
use crate::engine::event::{BoxedEvent, Key, retry_of};
use crate::engine::failure::Retry;

/// How many waiting events of each paused topic are checked against the store, to notice that an operator deleted them.
const REFRESHED_PER_TOPIC: usize = 100;

/// A stored due time that differs from the one in memory by less than this counts as unchanged. Database latency causes
/// such differences.
const DUE_TOLERANCE: Duration = Duration::from_millis(500);

/// A key's head whose stored state is to be checked.
#[derive(Debug)]
pub(in crate::engine) struct Waiting {
    pub(in crate::engine) id: i64,
    pub(in crate::engine) event_id: EventId,
    pub(in crate::engine) key: Key,
    /// The event's schedule at the time of listing, if it waited for a retry.
    retry: Option<Retry>,
}

impl Waiting {
    pub(super) fn for_retry(key: Key, entry: &Entry) -> Self {
        Self { id: entry.id(), event_id: entry.event_id, key, retry: Some(entry.retry) }
    }
}

/// What is left for the caller to do with a refreshed event.
#[derive(Debug)]
pub(in crate::engine) enum Refreshed {
    Done,
    /// An operator has deleted the event's row. The event now counts as in flight. The caller must remove its leftover
    /// retry row, and then pass it to `Buffer::finish`.
    Deleted(BoxedEvent),
}

/// Lists the first events that wait for each paused topic.
pub(super) fn waiting_for_topics(keys: &Keys) -> impl Iterator<Item = Waiting> {
    keys.lists().first_of_paused_topics(REFRESHED_PER_TOPIC).filter_map(|key| {
        // The key may have left that state.
        let entry = keys.get(key).filter(|entry| matches!(entry.state, State::TopicPaused(_)))?;
        let head = entry.events.first()?;
        Some(Waiting { id: head.id(), event_id: head.envelope.event_id, key, retry: None })
    })
}

/// Applies the stored state of a listed event.
pub(super) fn apply(scheduler: &mut Scheduler<'_>, waiting: &Waiting, stored: RetryState) -> Refreshed {
    let Waiting { key, id, .. } = *waiting;
    if stored == RetryState::Gone {
        return remove_deleted(scheduler, key, id);
    }

    // If the event was sent while the store was being read, the stored state is out of date.
    let Some(entry) = scheduler.retries.get(key) else { return Refreshed::Done };
    if entry.id() != id || waiting.retry != Some(entry.retry) {
        return Refreshed::Done;
    }

    let Scheduler { config, now, .. } = *scheduler;
    let (is_blocked, stored_due) = match stored {
        RetryState::Waiting(row) => (row.blocked, retry_of(&row, config, now).due),
        RetryState::Clear | RetryState::Gone => (false, now),
    };
    let due = entry.retry.due.max(now);
    let is_sooner = stored_due + DUE_TOLERANCE < due;
    // A very long delay is capped, and so seems to grow with every read.
    let is_later = stored_due > due + DUE_TOLERANCE && due <= now + config.retry_max;

    let is_unblocked = entry.is_blocked && !is_blocked;
    if entry.phase != Phase::Waiting {
        // A released event is about to be sent, unless its topic is paused.
        if is_unblocked && scheduler.keys.get(key).is_some_and(|entry| matches!(entry.state, State::TopicPaused(_))) {
            scheduler.retries.expedite(key);
            scheduler.read_again(key);
        }
    } else if stored_due <= now && (is_sooner || is_unblocked || stored == RetryState::Clear) {
        scheduler.retries.expedite(key);
        scheduler.read_again(key);
    } else if is_sooner || is_later || entry.is_blocked != is_blocked {
        scheduler.retries.set_phase(key, Phase::Outdated);
        scheduler.read_again(key);
    }
    Refreshed::Done
}

fn remove_deleted(scheduler: &mut Scheduler<'_>, key: Key, id: i64) -> Refreshed {
    let Some(buffered) = scheduler.keys.get(key) else {
        // The key is evicted. Its reload brings the events that are left.
        if scheduler.retries.get(key).is_some_and(|entry| entry.id() == id) {
            scheduler.read_again(key);
            scheduler.retries.remove(key);
        }
        return Refreshed::Done;
    };

    let is_held_back = matches!(buffered.state, State::Failed | State::TopicPaused(_));
    if !is_held_back || buffered.events.first().is_none_or(|head| head.id() != id) {
        return Refreshed::Done;
    }

    // The operator may also have changed or deleted the later events. Spilling them has their current state read again.
    scheduler.retries.remove(key);
    scheduler.memory.spill_all_but(scheduler.keys, key, 1);
    scheduler.keys.take_head(key).map_or(Refreshed::Done, Refreshed::Deleted)
}
