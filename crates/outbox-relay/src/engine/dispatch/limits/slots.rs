//! Limits the concurrent requests of each topic, so that a topic that is slow or hangs cannot occupy them all.
//!
//! A *slot* is the right to one request in flight. The dispatch stage asks for [`Slots::wait_reason`] before it sends
//! an event, takes a slot when the request starts, and releases it when the request ends.
//!
//! A topic's number of slots is the lower of two numbers, and neither exceeds [`Slots::max_slots`]:
//!
//! - Its *earned* slots. It starts with few, and gains one with each response while its events are waiting.
//! - Its `Capacity`, which falls when the topic refuses a request as one too many, as with HTTP 429, or when a batch
//!   handler deadlocks.
//!
//! A topic is normally an address, such as a URL. A consumer's topics are its handlers, of which there are few, so each
//! starts with its maximum. All slow handlers together get only as many slots as one handler may have, so that the
//! quick ones can go on.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use foldhash::HashMap;
use outbox_core::Capabilities;
use tokio::time::Instant;

use super::capacity::{Capacity, Reaction};
use super::reply::{EndedRequest, Reply};
use crate::RouteConfig;
use crate::engine::buffer::State;

const INITIAL_SLOTS: usize = 2;

/// A topic that has used all its slots for this long without a response is *stalled*.
const STALLED_AFTER: Duration = Duration::from_secs(1);

/// A handler is *slow* if its requests take this long on average, or if it is stalled. Its waiting events may be
/// dropped from memory, to make space for others. For a quicker handler, reading them again would cost throughput.
const SLOW_THRESHOLD: Duration = Duration::from_millis(50);

/// The latest request's weight in the average duration is one in this many.
const SMOOTHING: u32 = 8;

/// Once there are this many idle topics, all of them are forgotten, and start again like new ones.
const MAX_IDLE_TOPICS: usize = 10_000;

/// The request slots of all topics.
#[derive(Debug)]
pub(crate) struct Slots {
    /// The most slots that a topic can have, unless it is in `configured_max`.
    default_max: usize,
    /// The maximum of each topic for which one is configured.
    configured_max: BTreeMap<String, usize>,
    /// The limit on the requests of all topics.
    max_requests: usize,
    pub(crate) are_for_handlers: bool,
    /// Topics with requests in flight.
    active: HashMap<Arc<str>, Topic>,
    /// What is known about each idle topic, which applies again at its next request.
    idle: HashMap<Arc<str>, Topic>,
}

impl Slots {
    /// Returns `None` unless the publisher limits the requests per topic.
    pub(crate) fn new(capabilities: Capabilities, config: &RouteConfig) -> Option<Self> {
        let limits = capabilities.calls.requests()?;
        let default_max = limits.per_topic?.max(1);

        Some(Self {
            default_max,
            configured_max: config.topic_concurrency.clone(),
            max_requests: limits.total,
            are_for_handlers: capabilities.calls.has_handlers(),
            active: HashMap::default(),
            idle: HashMap::default(),
        })
    }

    /// Returns why the topic cannot start another request now, or `None` if it has a free slot.
    pub(crate) fn wait_reason(&self, name: &str) -> Option<State> {
        // An idle topic always has a free slot, even if the slow handlers are at their limit.
        let (name, topic) = self.active.get_key_value(name)?;
        if !self.is_full(name, topic) {
            return None;
        }

        let name = Arc::clone(name);
        let reason = if self.are_for_handlers && topic.is_slow() {
            State::TopicSlow(name)
        } else if topic.is_stalled {
            // An address is never called slow. While it is stalled, its events wait like those of a paused topic.
            State::TopicPaused(name)
        } else {
            State::TopicBusy(name)
        };
        Some(reason)
    }

    pub(crate) fn has_free_slot(&self, name: &str) -> bool {
        self.wait_reason(name).is_none()
    }

    fn is_full(&self, name: &str, topic: &Topic) -> bool {
        let is_at_own_limit = topic.in_flight.len() >= topic.slots();
        is_at_own_limit || self.is_at_slow_handler_limit(name, topic)
    }

    /// Whether the limit that all slow handlers share keeps this topic from starting another request.
    fn is_at_slow_handler_limit(&self, name: &str, topic: &Topic) -> bool {
        // A configured maximum replaces the shared limit for its handler. If that handler is slow, its requests still
        // count below, against the other slow handlers.
        let has_shared_limit = self.are_for_handlers && self.default_max < self.max_requests;
        if !has_shared_limit || self.configured_max.contains_key(name) || !topic.is_slow_or_unmeasured() {
            return false;
        }

        let slow_handlers = || self.active.values().filter(|handler| handler.is_slow_or_unmeasured());
        let slow_requests: usize = slow_handlers().map(|handler| handler.in_flight.len()).sum();
        if slow_requests < self.default_max {
            return false;
        }

        // The limit is reached, but other handlers may hold more than their fair share, and running calls are never
        // interrupted. So a handler with less than its share may exceed the limit until those calls end. It still
        // leaves the very last request to the quick handlers.
        let fair_share = self.default_max / slow_handlers().count().max(1);
        topic.in_flight.len() >= fair_share || slow_requests + 1 >= self.max_requests
    }

    /// The most slots that the topic can have.
    fn max_slots(&self, name: &str) -> usize {
        self.configured_max.get(name).copied().unwrap_or(self.default_max)
    }

    fn initial_slots(&self, name: &str) -> usize {
        if self.are_for_handlers { self.max_slots(name) } else { INITIAL_SLOTS.min(self.max_slots(name)) }
    }

    /// Occupies one of the topic's request slots and returns the topic's name as a shared string.
    pub(crate) fn take(&mut self, name: &str, now: Instant) -> Arc<str> {
        let name = match self.active.get_key_value(name) {
            Some((name, _)) => Arc::clone(name),
            None => self.activate(name, now),
        };

        if let Some(topic) = self.active.get_mut(&name) {
            topic.in_flight.push_back(now);
        }
        name
    }

    /// Makes an idle or new topic active, and returns its name as a shared string.
    fn activate(&mut self, name: &str, now: Instant) -> Arc<str> {
        let (name, mut topic) = match self.idle.remove_entry(name) {
            Some(entry) => entry,
            None => (name.into(), self.new_topic(name, now)),
        };
        topic.last_progress = now;

        self.active.insert(Arc::clone(&name), topic);
        name
    }

    fn new_topic(&self, name: &str, now: Instant) -> Topic {
        Topic {
            in_flight: VecDeque::new(),
            earned_slots: self.initial_slots(name),
            capacity: Capacity::new(self.max_slots(name)),
            average_duration: None,
            last_progress: now,
            is_stalled: false,
        }
    }

    /// Lowers the capacity of a topic that has refused a request, and returns how to react. `delay` is the wait that
    /// the topic has asked for. The refused request must still hold its slot.
    pub(crate) fn record_refusal(&mut self, name: &str, delay: Option<Duration>, now: Instant) -> Reaction {
        // Without a capacity to lower, only pausing the topic helps.
        let Some(topic) = self.active.get_mut(name) else { return Reaction::Pause };

        // First cap the capacity at the earned slots, so that the refusal takes effect.
        topic.capacity.lower_to(topic.earned_slots);

        let other_requests = topic.in_flight.len() - 1;
        topic.capacity.record_topic_refusal(other_requests, delay, now)
    }

    pub(crate) fn grow_capacity(&mut self, name: &str, now: Instant) {
        if let Some(topic) = self.active.get_mut(name) {
            topic.capacity.grow(now);
        }
    }

    /// Frees the slot of a request, which also ends a stall, and adjusts the topic's earned slots.
    pub(crate) fn release(&mut self, name: &str, request: EndedRequest, has_waiting_events: bool, now: Instant) {
        let max_slots = self.max_slots(name);
        let initial_slots = self.initial_slots(name);

        let Some(topic) = self.active.get_mut(name) else { return };
        let was_stalled = topic.is_stalled;
        topic.end_request(request, now);

        let is_short_of_slots = has_waiting_events || was_stalled;
        match request.reply {
            // Any response earns a slot if the topic is short of them.
            Reply::Acknowledged | Reply::Failed if is_short_of_slots => {
                topic.earned_slots = topic.earned_slots.saturating_add(1).min(max_slots);
            }
            // A stalled topic that never responded loses what it has earned.
            Reply::Missing if was_stalled => topic.earned_slots = initial_slots,
            _ => {}
        }

        if topic.in_flight.is_empty()
            && let Some((name, topic)) = self.active.remove_entry(name)
        {
            if self.idle.len() >= MAX_IDLE_TOPICS {
                self.idle.clear();
            }
            self.idle.insert(name, topic);
        }
    }

    /// Marks the topic as stalled if it has used all its slots for [`STALLED_AFTER`] without a response.
    pub(crate) fn mark_if_stalled(&mut self, name: &str, now: Instant) {
        let has_stalled = |topic: &Topic| now >= topic.last_progress + STALLED_AFTER && self.is_full(name, topic);
        if self.active.get(name).is_some_and(has_stalled)
            && let Some(topic) = self.active.get_mut(name)
        {
            topic.is_stalled = true;
        }
    }

    pub(crate) fn is_stalled(&self, name: &str) -> bool {
        self.active.get(name).is_some_and(|topic| topic.is_stalled)
    }

    /// When the next topic stalls, unless one of its requests ends first.
    pub(crate) fn next_stall(&self, now: Instant) -> Option<Instant> {
        self.active
            .iter()
            .filter(|(name, topic)| self.is_full(name, topic))
            .map(|(_, topic)| topic.last_progress + STALLED_AFTER)
            .filter(|stalls_at| *stalls_at > now)
            .min()
    }
}

/// One topic's requests and limits.
#[derive(Debug)]
struct Topic {
    /// When each request in flight started, oldest first. Whichever request ends removes the oldest entry. That may be
    /// the entry of another request, but the average duration comes out the same.
    in_flight: VecDeque<Instant>,
    /// The slots that the topic has gained through its responses.
    earned_slots: usize,
    /// How many requests the topic accepts, which falls when it refuses one.
    capacity: Capacity,
    average_duration: Option<Duration>,
    /// When a request last ended, or the first one started.
    last_progress: Instant,
    is_stalled: bool,
}

impl Topic {
    /// How many requests the topic may have in flight now.
    fn slots(&self) -> usize {
        self.earned_slots.min(self.capacity.limit())
    }

    /// Ends the oldest request, and adds its duration per event to the average.
    fn end_request(&mut self, request: EndedRequest, now: Instant) {
        let started = self.in_flight.pop_front().unwrap_or(now);
        let took = (now - started) / request.events;
        let average = self.average_duration.unwrap_or(took);
        self.average_duration = Some((average * (SMOOTHING - 1) + took) / SMOOTHING);

        self.last_progress = now;
        self.is_stalled = false;
        match request.reply {
            Reply::Acknowledged => self.capacity.record_ack(now),
            Reply::Deadlocked => self.capacity.record_deadlock(now),
            Reply::Failed | Reply::Missing => {}
        }
    }

    fn is_slow(&self) -> bool {
        self.is_stalled || self.average_duration.is_some_and(|average| average >= SLOW_THRESHOLD)
    }

    /// A topic that has not completed a request yet is treated as slow, until it proves to be quick.
    fn is_slow_or_unmeasured(&self) -> bool {
        self.is_slow() || self.average_duration.is_none()
    }
}

#[cfg(test)]
mod tests {
    use outbox_core::{CallMode, RequestLimits};

    use super::*;

    const REQUESTS: RequestLimits = RequestLimits::new(8).with_per_topic(6);
    const LIMITS: Capabilities = Capabilities::CAUTIOUS.with_calls(CallMode::Requests(REQUESTS));

    /// Takes every free slot of the topic and returns how many there were.
    fn fill(slots: &mut Slots, topic: &str, now: Instant) -> usize {
        std::iter::from_fn(|| slots.wait_reason(topic).is_none().then(|| slots.take(topic, now))).count()
    }

    /// Ends a request with one event, and returns whether the topic had been stalled.
    fn release(slots: &mut Slots, topic: &str, reply: Reply, has_waiting_events: bool, now: Instant) -> bool {
        let was_stalled = slots.is_stalled(topic);
        slots.release(topic, EndedRequest { reply, events: 1 }, has_waiting_events, now);
        was_stalled
    }

    #[test]
    fn concurrency_limit_of_a_topic_grows_with_responses_and_resets_on_timeout() {
        let (mut slots, now) = (Slots::new(LIMITS, &RouteConfig::new("r")).unwrap(), Instant::now());
        for expected in [2, 4, 6, 6] {
            assert_eq!(fill(&mut slots, "a", now), expected);
            (0..expected).for_each(|_| assert!(!release(&mut slots, "a", Reply::Acknowledged, true, now)));
        }
        assert_eq!(fill(&mut slots, "a", now), 6);
        slots.mark_if_stalled("a", now);
        assert!(matches!(slots.wait_reason("a"), Some(State::TopicBusy(_))) && slots.wait_reason("b").is_none());
        assert_eq!(slots.next_stall(now), Some(now + STALLED_AFTER));
        slots.mark_if_stalled("a", now + STALLED_AFTER);
        assert!(matches!(slots.wait_reason("a"), Some(State::TopicPaused(_))));
        assert_eq!((0..6).filter(|_| release(&mut slots, "a", Reply::Missing, false, now + STALLED_AFTER)).count(), 1);
        assert_eq!(fill(&mut slots, "a", now), 2);
    }

    #[test]
    fn slow_handlers_divide_one_limit_and_leave_the_last_slot() {
        let mut slots = Slots::new(LIMITS.with_calls(CallMode::Handlers(REQUESTS)), &RouteConfig::new("r")).unwrap();
        let now = Instant::now();
        assert_eq!(["a", "b"].map(|topic| fill(&mut slots, topic, now)), [6, 1]);
        for expected in [[0, 1], [0, 1], [0, 0], [1, 0]] {
            release(&mut slots, "a", Reply::Acknowledged, true, now + SLOW_THRESHOLD);
            assert_eq!(["a", "b"].map(|topic| fill(&mut slots, topic, now + SLOW_THRESHOLD)), expected);
        }
        assert!(matches!(slots.wait_reason("a"), Some(State::TopicSlow(_))));
    }
}
