//! How much may be in flight: counts the publish calls, and decides whether another may start.
//!
//! A broker takes a whole batch in each call. For a webhook or a consumer's handlers, each call is one *request*. So it
//! is for SQS and SNS, whose batches are small. Up to three limits apply:
//!
//! - The destination's [`Capacity`], which falls when the destination refuses requests.
//! - The publisher's limit on requests, which all outboxes of the process share.
//! - Each topic's [`Slots`], if the publisher limits the requests per topic.

mod capacity;
mod offers;
mod reply;
mod slots;

use std::sync::Arc;

use outbox_core::{Capabilities, PublishError, Publisher};
use tokio::time::Instant;

use self::capacity::Capacity;
pub(crate) use self::capacity::Reaction;
use self::offers::{SlotOffers, offer_free_slots};
use self::reply::{EndedRequest, Reply};
use self::slots::Slots;
use super::faults::Topics;
use super::hints;
use crate::engine::buffer::RetryLimits;
use crate::engine::command::Published;
use crate::engine::context::Context;
use crate::engine::window::InFlight;

/// The limit on concurrent calls to a broker: enough to keep it busy while acknowledgements are in transit. A broker
/// with small batches may get more, but only full ones.
const MAX_BROKER_CALLS: usize = 16;

/// Events that keep failing may take the requests divided by this.
const RETRY_SHARE_DIVISOR: usize = 4;

/// After a fix, this many events may be woken for each request, which covers the time to read them again.
const WOKEN_PER_REQUEST: usize = 8;

/// The publish calls in flight, and the limits on their number.
#[derive(Debug)]
pub(crate) struct Calls {
    pub(crate) in_flight: usize,
    /// The number of events in those calls.
    pub(crate) events_in_flight: usize,
    /// When a call last started while none was in flight.
    pub(crate) busy_since: Instant,
    /// `None` for a broker that takes whole batches.
    max_requests: Option<usize>,
    /// The publisher's limit on the events of a call that is not a group.
    events_per_call: usize,
    capacity: Capacity,
    /// No request starts before this, because the destination refused the last one for coming too soon.
    pub(crate) not_before: Option<Instant>,
    pub(crate) slots: Option<Slots>,
    offers: SlotOffers,
}

impl Calls {
    pub(crate) fn new(cx: &Context<'_>, capabilities: Capabilities) -> Self {
        let requests = capabilities.calls.requests();
        let max_requests = requests.map(|limits| limits.total);
        Self {
            in_flight: 0,
            events_in_flight: 0,
            busy_since: cx.now,
            max_requests,
            events_per_call: requests.map_or(usize::MAX, |limits| limits.aggregates_per_request.max(1)),
            capacity: Capacity::new(max_requests.unwrap_or(MAX_BROKER_CALLS)),
            not_before: None,
            slots: Slots::new(capabilities, cx.config),
            offers: SlotOffers::default(),
        }
    }

    /// The share of these limits that failed events may have.
    pub(crate) fn retry_limits(&self, cx: &Context<'_>) -> RetryLimits {
        let events = cx.config.batch_size.min(cx.config.queue_events / 2).max(1);
        let Some(requests) = self.max_requests else { return RetryLimits { causes: events, events } };

        RetryLimits {
            causes: (requests / RETRY_SHARE_DIVISOR).max(1),
            events: events.min(requests.saturating_mul(WOKEN_PER_REQUEST)),
        }
    }

    /// Whether each call is one request.
    pub(crate) fn are_requests(&self) -> bool {
        self.max_requests.is_some()
    }

    /// Whether the calls go to a broker, in batches of any size, and not to the user's own code.
    pub(crate) fn has_batches(&self) -> bool {
        self.events_per_call > 1
    }

    /// How many events the next call may have: `batch_size`, but no more than the publisher takes, or than the route's
    /// limit on events in flight leaves room for.
    pub(crate) fn max_events(&self, cx: &Context<'_>, batch_size: usize) -> usize {
        cx.window.free_events().min(batch_size).min(self.events_per_call)
    }

    /// Whether a call of this many events should wait for more, which the next response normally brings.
    ///
    /// A broker with small batches may charge for each request. A response frees only its own aggregates, so without
    /// this wait, those that were once sent apart would each keep a request of their own.
    pub(crate) fn should_wait_for_full_batch(&self, events: usize) -> bool {
        self.has_batches() && self.in_flight >= MAX_BROKER_CALLS && events < self.events_per_call
    }

    /// Whether the destination can take another call now. The slots are not checked here, because the call's topic is
    /// not known yet.
    pub(crate) fn has_capacity(&self, now: Instant) -> bool {
        self.in_flight < self.capacity.limit() && self.not_before.is_none_or(|until| now >= until)
    }

    /// The limit on the requests of all outboxes that this process serves, if it applies to the next call.
    pub(crate) fn process_wide_limit(&self, cx: &Context<'_>) -> Option<usize> {
        let max_requests = self.max_requests?;

        // Every outbox may have one request, however busy the other outboxes are. At a broker it may have its equal
        // share, because an outbox with a backlog would otherwise keep the requests that it took first.
        let share = if self.has_batches() { max_requests / cx.quota.divisor() } else { 0 };
        if self.in_flight < share.max(1) {
            return None;
        }

        // A publisher that limits each topic expects that some topics do not respond. Their requests must not use up
        // `max_requests`, so the limit is half of it. That leaves the other half for each outbox's first request.
        Some(if self.slots.is_some() { max_requests.div_ceil(2) } else { max_requests })
    }

    /// Counts a call that starts now.
    ///
    /// If topics have slots, the call takes one. The batch is all that comes back with the response, so the slot is
    /// noted in its first event, where [`record_response`](Self::record_response) finds it. If the publisher panics
    /// while it renders the topic, the call goes without a slot.
    pub(crate) fn record_start(&mut self, publisher: &dyn Publisher, batch: &mut [InFlight], now: Instant) {
        self.offers.record_request_start();
        if let Some(slots) = &mut self.slots
            && let Some(InFlight { event, .. }) = batch.first_mut()
        {
            event.call.slot_topic =
                hints::try_topic(publisher, &event.envelope).ok().map(|topic| slots.take(&topic, now));
        }

        if self.in_flight == 0 {
            self.busy_since = now;
        }
        self.in_flight += 1;
        self.events_in_flight += batch.len();
    }

    /// Stops counting a call that has returned. Its slot stays taken until the caller has handled the outcomes, and
    /// passes the result to [`release`](Self::release).
    pub(crate) fn record_response(&mut self, batch: &mut [InFlight], result: &Published, now: Instant) -> EndedCall {
        self.in_flight -= 1;
        self.events_in_flight -= batch.len();
        debug_assert!(self.in_flight > 0 || self.events_in_flight == 0, "an event is in flight without a call");

        // A call may be acknowledged in part and then refused. That refusal must not look like an outage.
        let request = EndedRequest::of(result);
        if request.reply == Reply::Acknowledged {
            self.capacity.record_ack(now);
        }

        EndedCall { slot_topic: batch.first_mut().and_then(|first| first.event.call.slot_topic.take()), request }
    }

    /// Lowers the concurrency limit of the destination or `topic` that has throttled a call, and returns how to react.
    pub(crate) fn on_throttled(&mut self, topic: &str, error: &PublishError, now: Instant) -> Reaction {
        let reaction = match (error.topic(), &mut self.slots) {
            (None, _) => self.capacity.record_refusal(self.in_flight, error.retry_delay(), now),
            (Some(named), Some(slots)) if named == topic => slots.record_refusal(topic, error.retry_delay(), now),
            // Topics have no limits to lower, or the error names a topic other than the event's.
            (Some(_), _) => Reaction::Pause,
        };

        if let Reaction::DelayRequests(delay) = reaction {
            self.not_before = Some(now + delay);
        }
        reaction
    }

    /// Undoes earlier throttling step by step, as acknowledgements do.
    pub(crate) fn raise_limits(&mut self, topic: &str, now: Instant) {
        self.capacity.grow(now);
        if let Some(slots) = &mut self.slots {
            slots.grow_capacity(topic, now);
        }
    }

    /// Frees the call's slot, and wakes the events that can use it.
    pub(crate) fn release(&mut self, cx: &mut Context<'_>, call: EndedCall, topics: &Topics) {
        let (Some(slots), Some(topic)) = (&mut self.slots, call.slot_topic) else { return };

        let was_stalled = slots.is_stalled(&topic);
        slots.release(&topic, call.request, cx.buffer.has_keys_for_busy_topic(&topic), cx.now);

        // The buffer treats a stalled topic as paused. The end of a request ends that pause, unless an error has paused
        // the topic too.
        if was_stalled && topics.find_paused(&topic).is_none() {
            cx.buffer.wake_paused(&topic, cx.now);
        }
        self.offers.offer_released_slot(cx, slots, &topic);
    }

    /// Wakes events that wait for a topic which has a free slot. Returns whether another round might wake more.
    pub(crate) fn wake_events_for_free_slots(&mut self, cx: &mut Context<'_>) -> bool {
        self.slots.as_mut().is_some_and(|slots| offer_free_slots(cx, slots))
    }
}

/// A call that has returned, and whose slot is not free yet.
#[must_use]
pub(crate) struct EndedCall {
    /// The topic whose slot the call holds, if topics have slots.
    slot_topic: Option<Arc<str>>,
    request: EndedRequest,
}

#[cfg(test)]
mod tests {
    use outbox_core::{CallMode, RequestLimits};

    use super::*;
    use crate::RouteConfig;
    use crate::engine::quota::Quota;
    use crate::engine::shared::SharedRoute;
    use crate::telemetry::Reporter;

    /// Returns how many requests an outbox may have, however many the other busy outboxes have taken.
    fn guaranteed_requests(limits: RequestLimits, busy_outboxes: usize) -> usize {
        let route = Arc::new(SharedRoute::default());
        let mut quotas = Vec::new();
        for _ in 0..busy_outboxes {
            let mut quota = Quota::new(Some(Arc::clone(&route)));
            quota.update(true, 0, 0);
            quotas.push(quota);
        }

        let config = RouteConfig::new("orders");
        let mut reporter = Reporter::new("orders");
        let mut cx = Context::new(&config, &mut reporter, Instant::now(), 0);
        cx.quota = quotas.pop().unwrap();

        let mut calls = Calls::new(&cx, Capabilities::CAUTIOUS.with_calls(CallMode::Requests(limits)));
        while calls.process_wide_limit(&cx).is_none() {
            calls.in_flight += 1;
        }
        assert_eq!(calls.process_wide_limit(&cx), Some(limits.total));
        calls.in_flight
    }

    #[test]
    fn busy_outboxes_get_equal_shares_of_a_brokers_requests() {
        let broker = RequestLimits::new(64).with_aggregates_per_request(10);
        assert_eq!([1, 2, 4, 100].map(|busy| guaranteed_requests(broker, busy)), [64, 32, 16, 1]);

        let webhook = RequestLimits::new(64);
        assert_eq!(guaranteed_requests(webhook, 2), 1);
    }
}
