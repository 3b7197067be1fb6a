//! Lists the waiting events whose stored state must be read again, in case an operator has retried or deleted them.

use outbox_core::EventId;

use super::keys::{Keys, Listed};
use super::waiters::SpilledWaiters;

/// How many waiting events of each paused topic are checked against the store, to notice that an operator deleted them.
const REFRESHED_PER_TOPIC: usize = 100;

/// A waiting event whose stored state is to be checked.
#[derive(Debug)]
pub(in crate::engine) struct Waiting {
    pub(in crate::engine) id: i64,
    pub(in crate::engine) event_id: EventId,
    /// The event's key and the key's state at the time of listing, or `None` if the event is not in memory.
    pub(super) queued: Option<Listed>,
}

/// Returns up to `max` events, from three sources in this order:
///
/// 1. the delayed and blocked events in memory;
/// 2. the blocked events that were spilled (dropped from memory);
/// 3. the first events that wait for each paused topic.
///
/// `offset` pages through the first two as one list. The third always starts at its beginning.
pub(super) fn page(keys: &Keys, spilled: &SpilledWaiters, offset: usize, max: usize) -> Vec<Waiting> {
    let delayed = keys.delayed().skip(offset).filter_map(|listed| waiting_head(keys, listed));

    let blocked_offset = offset.saturating_sub(keys.delayed().len());
    let spilled_blocked = spilled.blocked().iter().skip(blocked_offset).map(|(&id, blocked)| Waiting {
        id,
        event_id: blocked.event_id,
        queued: None,
    });

    let topic_paused = keys.first_of_paused_topics(REFRESHED_PER_TOPIC).filter_map(|listed| waiting_head(keys, listed));

    delayed.chain(spilled_blocked).chain(topic_paused).take(max).collect()
}

/// Describes the first event of a listed key, unless the key has left that state.
fn waiting_head(keys: &Keys, listed: Listed) -> Option<Waiting> {
    if !keys.is_in(listed.key, &listed.state) {
        return None;
    }

    let head = keys.head(listed.key)?;
    Some(Waiting { id: head.id(), event_id: head.envelope.event_id, queued: Some(listed) })
}
