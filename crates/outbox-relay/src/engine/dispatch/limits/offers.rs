//! Wakes the events that wait for a topic's slot.
//!
//! If a key's topic has no free slot, the buffer moves the key to the back of that topic's wait list. This module
//! *offers* a free slot by waking the first key on the list, which makes the key ready again. The slot is not reserved:
//! the key takes it only when its request starts.

use std::collections::HashSet;
use std::sync::Arc;

use super::slots::Slots;
use crate::engine::buffer::State;
use crate::engine::context::Context;

/// Offers each slot that a handler releases to the keys that wait for it.
#[derive(Debug, Default)]
pub(crate) struct SlotOffers {
    /// The handlers that have offered a released slot since the last request started. Only for routes whose requests
    /// have several events.
    offered_since_last_request: HashSet<Arc<str>>,
}

impl SlotOffers {
    pub(crate) fn record_request_start(&mut self) {
        self.offered_since_last_request.clear();
    }

    /// Offers the slot that a handler has just released.
    ///
    /// The key whose request has ended is about to become ready again. Waking a waiting key now puts it ahead of that
    /// key. Otherwise a few busy keys would keep a handler to themselves.
    pub(crate) fn offer_released_slot(&mut self, cx: &mut Context<'_>, slots: &Slots, topic: &Arc<str>) {
        if !slots.are_for_handlers || !slots.has_free_slot(topic) {
            return;
        }

        // If requests have several events, the woken key fills its request with other keys from the wait list. A second
        // key that was woken before that request starts might find none left, and go alone. So only one key is woken
        // here, and `offer_free_slots` wakes others later.
        if cx.config.grouping.is_some() {
            let is_first_offer = self.offered_since_last_request.insert(Arc::clone(topic));
            if !is_first_offer {
                return;
            }
        }

        cx.buffer.wake_one(topic, cx.now);
    }
}

/// Visits each topic that has a wait list, and wakes one key if the topic has a free slot.
///
/// Returns whether another round might wake more keys, which is so if this one has woken a key or postponed an offer.
pub(crate) fn offer_free_slots(cx: &mut Context<'_>, slots: &mut Slots) -> bool {
    // `offer_released_slot` may already have woken a key for a handler's free slot, and that key is still ready. If a
    // second key were woken, it would find the slot taken and go to the back of the wait list. So handlers offer
    // nothing here until the ready keys have been taken.
    let must_postpone = slots.are_for_handlers && cx.buffer.has_ready();

    let mut can_wake_more = false;
    for topic in cx.buffer.busy_or_slow_topics() {
        slots.mark_if_stalled(&topic, cx.now);

        if must_postpone && slots.has_free_slot(&topic) {
            can_wake_more = true;
            continue;
        }

        can_wake_more |= wake_keys_of(cx, slots, &topic) > 0;
    }

    can_wake_more
}

/// Wakes the keys on a topic's wait list that should not stay there, and returns their number.
fn wake_keys_of(cx: &mut Context<'_>, slots: &Slots, topic: &Arc<str>) -> usize {
    match slots.wait_reason(topic) {
        // The topic has a free slot.
        None => cx.buffer.wake_one(topic, cx.now),
        Some(State::TopicBusy(_)) => 0,
        // The topic has begun to hang or has become slow. Wake all keys that expected a slot soon. The next batch finds
        // the new reason for each of them, and moves it to a state in which its events may be dropped from memory.
        Some(_) => cx.buffer.wake_busy(topic, cx.now),
    }
}
