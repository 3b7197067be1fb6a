//! Decides how many events a request may carry, from the failures of earlier requests.
//!
//! The relay may group the events of a failed request differently when it retries them, so each of them has a limit of
//! its own. That limit only falls, and so a bad event ends up alone however the other events fare.
//!
//! Status 503 can mean an outage, too many requests, or a timeout that a smaller request would avoid. When every
//! request gets it, the next ones carry a single event. An outage refuses those too, and so lowers no limit. Only
//! events that keep getting it although the endpoint accepts others have their requests halved.
//!
//! Any other refusal, such as 429, usually means a rate limit, under which smaller requests would deliver less. But one
//! event may cause it too. So every few refusals are followed at once by a probe, a request with a single event. A rate
//! limit refuses that as well. Only if it is accepted are the refused events' requests halved.

use std::collections::HashMap;
use std::time::Duration;

use outbox_core::{Envelope, EventId};

/// A request without a response is cut to this fraction, because each further step would cost another timeout.
const UNCONFIRMED_DIVISOR: usize = 4;

/// The number of failed events at which all are forgotten. An entry stays behind when its event becomes a dead letter
/// or moves to another relay.
const MAX_FAILED_EVENTS: usize = 100_000;

/// After this many responses with 503 and no success between them, requests carry one event until one succeeds.
const REFUSALS_BEFORE_PROBING: usize = 2;

/// How often an event's batch may get 503 before it is halved. An outage causes no more, because probing then starts.
const TOLERATED_REFUSALS: usize = REFUSALS_BEFORE_PROBING;

/// How often an event is refused, other than with 503, before each probe.
const REFUSALS_PER_PROBE: usize = 4;

#[derive(Debug)]
pub(crate) struct BatchSizes {
    max_events: usize,
    /// The limit grows only as far as a request is expected to take this long.
    target: Duration,
    /// The limit for all events, which an endpoint that is too slow for `max_events` lowers.
    limit: usize,
    /// How far the limit may grow. The endpoint's own timeout is unknown, so after a 503 each success adds only one.
    ceiling: usize,
    /// The responses with 503 since the last success.
    refusals_in_a_row: usize,
    /// Numbers the refused requests that had a single event.
    lone_refusals: u64,
    failed: HashMap<EventId, FailedEvent>,
}

/// An event whose request has failed.
#[derive(Debug, Default)]
struct FailedEvent {
    limit: usize,
    /// How many of its requests with several events have got 503.
    refusals: usize,
    /// Its other refusals since the last probe.
    unprobed_refusals: usize,
    /// The number of events in the latest of those requests.
    refused_among: usize,
    /// The number of the latest request in which it was refused alone, or zero.
    last_lone_refusal: u64,
}

impl BatchSizes {
    pub(crate) fn new(max_events: usize, request_timeout: Duration) -> Self {
        Self {
            max_events,
            target: request_timeout / 2,
            limit: max_events,
            ceiling: max_events,
            refusals_in_a_row: 0,
            lone_refusals: 0,
            failed: HashMap::new(),
        }
    }

    /// The most events in a request that includes this one.
    pub(super) fn limit_for(&self, event: &Envelope) -> usize {
        if self.refusals_in_a_row >= REFUSALS_BEFORE_PROBING {
            return 1;
        }
        self.failed.get(&event.event_id).map_or(self.limit, |failed| self.limit.min(failed.limit))
    }

    /// Orders events by when they were last refused alone. Those that never were come first.
    pub(super) fn turn_of(&self, event: &Envelope) -> u64 {
        self.failed.get(&event.event_id).map_or(0, |failed| failed.last_lone_refusal)
    }

    pub(super) fn needs_probe(&self, event: &Envelope) -> bool {
        self.failed.get(&event.event_id).is_some_and(|failed| failed.unprobed_refusals >= REFUSALS_PER_PROBE)
    }

    pub(super) fn record_success(&mut self, events: &[&Envelope], took: Duration) {
        self.refusals_in_a_row = 0;
        self.ceiling = self.max_events.min(self.ceiling + 1);

        let mut has_retries = false;
        for event in events {
            has_retries |= self.failed.remove(&event.event_id).is_some();
        }

        // Retried events may be duplicates, which say nothing about the endpoint's speed.
        if !has_retries && took < self.target {
            let fitting = (self.target.as_micros() * events.len() as u128).div_ceil(took.as_micros().max(1));
            self.limit = usize::try_from(fitting).unwrap_or(usize::MAX).clamp(self.limit, self.ceiling);
        }
    }

    /// Records a response that one of the events may have caused.
    pub(super) fn record_blame(&mut self, events: &[&Envelope]) {
        self.limit_each(events, events.len().div_ceil(2));
    }

    /// Records a request that got no response, or a gateway's in its place.
    pub(super) fn record_unconfirmed(&mut self, events: &[&Envelope]) {
        let limit = (events.len() / UNCONFIRMED_DIVISOR).max(1);
        self.limit = self.limit.min(limit);
        self.limit_each(events, limit);
    }

    /// Records a response with status 503, and returns whether that has made the events' requests smaller.
    pub(super) fn record_unavailable(&mut self, events: &[&Envelope]) -> bool {
        self.refusals_in_a_row += 1;
        if let [only] = events {
            self.move_to_last_turn(only);
            return false;
        }

        let mut keeps_failing = false;
        for event in events {
            let failed = self.failed_event(event);
            failed.refusals += 1;
            keeps_failing |= failed.refusals > TOLERATED_REFUSALS;
        }

        if keeps_failing {
            let limit = events.len().div_ceil(2);
            self.ceiling = self.ceiling.min(limit);
            self.limit = self.limit.min(limit);
            self.limit_each(events, limit);
        }
        keeps_failing
    }

    /// Records a refusal with a status other than 503.
    pub(super) fn record_refusal(&mut self, events: &[&Envelope]) {
        if let [only] = events {
            self.move_to_last_turn(only);
        }

        for event in events {
            let failed = self.failed_event(event);
            failed.unprobed_refusals += 1;
            failed.refused_among = events.len();
        }
    }

    /// Records the result of a probe, for one of the events of its call.
    pub(super) fn record_probe(&mut self, event: &Envelope, is_accepted: bool) {
        let Some(failed) = self.failed.get_mut(&event.event_id) else { return };

        if is_accepted && failed.unprobed_refusals >= REFUSALS_PER_PROBE {
            failed.limit = failed.limit.min(failed.refused_among.div_ceil(2));
        }
        failed.unprobed_refusals = 0;
    }

    fn move_to_last_turn(&mut self, event: &Envelope) {
        self.lone_refusals += 1;
        self.failed_event(event).last_lone_refusal = self.lone_refusals;
    }

    fn limit_each(&mut self, events: &[&Envelope], limit: usize) {
        for event in events {
            self.failed_event(event).limit = limit;
        }
    }

    fn failed_event(&mut self, event: &Envelope) -> &mut FailedEvent {
        if self.failed.len() >= MAX_FAILED_EVENTS {
            self.failed.clear();
        }
        self.failed.entry(event.event_id).or_insert(FailedEvent { limit: self.max_events, ..FailedEvent::default() })
    }
}
