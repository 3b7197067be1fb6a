//! Counts the publish calls in flight, and decides whether another may start.
//!
//! A broker takes a whole batch in each call, and the number of calls has a fixed limit. For a webhook or for a
//! consumer's handlers, each call is one *request*, and up to three limits apply:
//!
//! - The destination's `Capacity`, which falls when the destination refuses requests.
//! - The publisher's `max_requests`, which all outboxes of the process share.
//! - Each topic's *slots*, where a slot is the right to one request in flight.

use std::sync::Arc;

use outbox_core::{Capabilities, Envelope, PublishError, Publisher};
use tokio::time::Instant;

use super::capacity::{Capacity, Refusal};
use super::hints;
use super::offers::{Offers, SlotOffers};
use super::slots::{EndedRequest, Reply, Slots};
use super::topics::PausedTopics;
use crate::engine::command::Published;
use crate::engine::context::Context;
use crate::engine::window::InFlight;

/// Concurrent publish calls: enough to keep a broker busy while acknowledgements are in transit.
const MAX_PUBLISHES: usize = 16;

/// The publish calls in flight, and the limits on their number.
#[derive(Debug)]
pub(super) struct Calls {
    in_flight: usize,
    /// The number of events in those calls.
    events_in_flight: usize,
    /// When a call last started while none was in flight.
    busy_since: Instant,
    limits: Limits,
}

impl Calls {
    pub(super) fn new(cx: &Context<'_>, capabilities: Capabilities) -> Self {
        let limits = match capabilities.max_requests {
            None => Limits::Broker,
            Some(max_requests) => Limits::Requests(Box::new(RequestLimits {
                max_requests,
                capacity: Capacity::new(max_requests),
                not_before: None,
                slots: Slots::new(capabilities, cx.config),
                offers: SlotOffers::default(),
            })),
        };

        Self { in_flight: 0, events_in_flight: 0, busy_since: cx.now, limits }
    }

    pub(super) fn in_flight(&self) -> usize {
        self.in_flight
    }

    pub(super) fn events_in_flight(&self) -> usize {
        self.events_in_flight
    }

    pub(super) fn busy_since(&self) -> Instant {
        self.busy_since
    }

    /// Whether each call is a batch for a broker, instead of one request to a webhook or a handler.
    pub(super) fn is_destination_a_broker(&self) -> bool {
        matches!(self.limits, Limits::Broker)
    }

    pub(super) fn no_request_before(&self) -> Option<Instant> {
        let Limits::Requests(limits) = &self.limits else { return None };
        limits.not_before
    }

    pub(super) fn slots(&self) -> Option<&Slots> {
        let Limits::Requests(limits) = &self.limits else { return None };
        limits.slots.as_ref()
    }

    /// How many events the next call may have: up to `batch_size` for a broker, and one for a request. `Batcher` raises
    /// this for requests whose events share a transaction.
    pub(super) fn max_events(&self, cx: &Context<'_>, batch_size: usize) -> usize {
        let limit = if self.is_destination_a_broker() { batch_size } else { 1 };
        cx.window.free_events().min(limit)
    }

    /// Whether the destination can take another call now. The slots are not checked here, because the call's topic is
    /// not known yet.
    pub(super) fn has_capacity(&self, now: Instant) -> bool {
        let Limits::Requests(limits) = &self.limits else {
            return self.in_flight < MAX_PUBLISHES;
        };

        let is_too_soon = limits.not_before.is_some_and(|until| now < until);
        self.in_flight < limits.capacity.limit() && !is_too_soon
    }

    /// If the next call is subject to the limit that all outboxes of the process share, returns that limit.
    pub(super) fn process_wide_limit(&self) -> Option<usize> {
        let Limits::Requests(limits) = &self.limits else { return None };

        // Every outbox may have one request, however busy the other outboxes are.
        if self.in_flight == 0 {
            return None;
        }

        // A publisher that limits each topic expects that some topics do not respond. So that their requests cannot
        // occupy it completely, half of `max_requests` is left for the first request of each outbox.
        let limits_each_topic = limits.slots.is_some();
        Some(if limits_each_topic { limits.max_requests.div_ceil(2) } else { limits.max_requests })
    }

    /// Counts a call that starts now. If topics have slots, the call takes one from the topic of its first event.
    pub(super) fn start(&mut self, publisher: &dyn Publisher, batch: &mut [InFlight], now: Instant) {
        if let Limits::Requests(limits) = &mut self.limits
            && let Some(InFlight { event, .. }) = batch.first_mut()
        {
            // The batch comes back with the response, so the event carries the slot's topic to `end`.
            event.call.slot_topic = limits.take_slot(publisher, &event.envelope, now);
            limits.offers.record_request_start();
        }

        if self.in_flight == 0 {
            self.busy_since = now;
        }
        self.in_flight += 1;
        self.events_in_flight += batch.len();
    }

    /// Stops counting a call that has returned. If the topic has throttled the call, its new limit is computed from the
    /// slots in use, so the call keeps its slot until the caller has handled the outcomes and calls
    /// [`release`](Self::release).
    pub(super) fn end(&mut self, batch: &mut [InFlight], result: &Published) -> EndedCall {
        self.in_flight -= 1;
        self.events_in_flight -= batch.len();

        EndedCall {
            slot_topic: batch.first_mut().and_then(|first| first.event.call.slot_topic.take()),
            request: EndedRequest::of(result),
        }
    }

    /// Lowers the concurrency limit of the destination or topic that has throttled a request, and returns what else the
    /// refusal requires.
    pub(super) fn on_throttled(
        &mut self,
        publisher: &dyn Publisher,
        event: &Envelope,
        error: &PublishError,
        now: Instant,
    ) -> Refusal {
        // The number of a broker's calls is fixed, so there is no limit to lower.
        let Limits::Requests(limits) = &mut self.limits else { return Refusal::Pause };

        let refusal = match (error.topic(), &mut limits.slots) {
            (None, _) => limits.capacity.record_refusal(self.in_flight, error.retry_delay(), now),
            (Some(topic), Some(slots)) if hints::has_topic(publisher, event, topic) => {
                slots.record_refusal(topic, error.retry_delay(), now)
            }
            // Topics have no limits to lower, or the error names a topic other than the event's.
            (Some(_), _) => Refusal::Pause,
        };

        if let Refusal::TooSoon(wait) = refusal {
            limits.not_before = Some(now + wait);
        }
        refusal
    }

    /// Lets an acknowledged request raise the limits, frees the call's slot, and wakes the events that can use it.
    pub(super) fn release(&mut self, cx: &mut Context<'_>, call: EndedCall, paused_topics: &PausedTopics) {
        let Limits::Requests(limits) = &mut self.limits else { return };
        if call.request.reply == Reply::Acknowledged {
            limits.capacity.record_ack(cx.now);
        }

        let Some(topic) = &call.slot_topic else { return };
        let Some(slots) = &mut limits.slots else { return };

        let was_stalled = slots.is_stalled(topic);
        let has_waiting_events = cx.queue.has_keys_for_busy_topic(topic);
        slots.release(topic, call.request, has_waiting_events, cx.now);

        // A topic is *stalled* if all its slots have been in use for a while without a response. The queue then keeps
        // its events on the same list as those of a topic that an error has paused. This request has ended the stall,
        // so they can go on, unless there is such an error too.
        let is_paused_by_error = paused_topics.find_paused(topic).is_some();
        if was_stalled && !is_paused_by_error {
            cx.queue.wake_paused(topic, cx.now);
        }

        limits.offers.offer_released_slot(cx, slots, topic);
    }

    /// Wakes the events that wait for a topic which has a free slot.
    pub(super) fn offer_free_slots(&mut self, cx: &mut Context<'_>) -> Offers {
        let Limits::Requests(limits) = &mut self.limits else { return Offers::Exhausted };
        let Some(slots) = &mut limits.slots else { return Offers::Exhausted };
        SlotOffers::offer_free_slots(cx, slots)
    }
}

/// A call that has returned, and whose slot is not free yet.
#[must_use]
pub(super) struct EndedCall {
    /// The topic whose slot the call holds, if topics have slots.
    slot_topic: Option<Arc<str>>,
    request: EndedRequest,
}

/// What limits the number of calls.
#[derive(Debug)]
enum Limits {
    /// Only [`MAX_PUBLISHES`] applies.
    Broker,
    Requests(Box<RequestLimits>),
}

#[derive(Debug)]
struct RequestLimits {
    max_requests: usize,
    capacity: Capacity,
    /// No request starts before this, because the destination refused the last one for coming too soon.
    not_before: Option<Instant>,
    /// Present if the publisher limits the requests per topic.
    slots: Option<Slots>,
    offers: SlotOffers,
}

impl RequestLimits {
    /// Takes a slot of the event's topic if topics have slots, and returns that topic.
    fn take_slot(&mut self, publisher: &dyn Publisher, event: &Envelope, now: Instant) -> Option<Arc<str>> {
        let slots = self.slots.as_mut()?;
        // If the publisher panics here, the request goes without a slot. A panic counts only in the publish call.
        let topic = hints::topic_or_panic(publisher, event).ok()?;
        Some(slots.take(&topic, now))
    }
}
