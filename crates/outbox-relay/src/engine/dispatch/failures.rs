//! Acts on the events of a batch that have failed. Whatever caused a failure must wait:
//!
//! | At fault | Result |
//! |---|---|
//! | The event | It uses one of its `max_attempts` and is retried later, or it fails permanently |
//! | Its topic | The topic is paused. The event returns to the queue without using an attempt |
//! | The destination | All publishing is paused. The event returns to the queue likewise |
//!
//! Each failure arrives with a `Remedy` that says which of these applies. It is *ambiguous* if the error does not show
//! that, as with a timeout or HTTP 500. The outcomes of other events then decide.
//!
//! The destination is a broker, a webhook or a consumer. A consumer has a *handler* for each event type, and those are
//! its topics.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use outbox_core::{Capabilities, ErrorKind, PublishError};

use super::action::Remedy;
use super::ambiguous::AmbiguousFailure;
use super::capacity::Reaction;
use super::pauses::{self, MAX_DELAY_WITHOUT_ATTEMPT};
use super::sender::Sender;
use super::topics::PauseScope;
use super::{hints, lost_acks};
use crate::engine::command::{PauseKind, Purpose, StoreAction};
use crate::engine::context::Context;
use crate::engine::event::Event;
use crate::engine::window::InFlight;

/// The maximum retry delay of an event that is throttled for the first time while others are accepted.
const MAX_FIRST_THROTTLE_DELAY: Duration = Duration::from_millis(100);

/// Handles the failures of one batch, and remembers what they leave to be done after its acknowledgements.
#[derive(Default)]
pub(super) struct BatchFailures {
    /// The failures that have yet to be judged.
    ambiguous: Vec<AmbiguousFailure>,
    /// The topics that the errors of the other failures have named.
    topics: HashSet<String>,
    /// Whether a failure has shown that the destination is available, even if it has acknowledged nothing.
    proves_destination_available: bool,
    /// Whether the destination as a whole has throttled the batch, and not just one topic.
    has_destination_throttled: bool,
}

impl BatchFailures {
    /// Acts on one event's failure.
    pub(super) fn handle(
        &mut self,
        cx: &mut Context<'_>,
        sender: &mut Sender<'_>,
        in_flight: InFlight,
        purpose: &Purpose,
        remedy: Remedy,
        error: PublishError,
    ) {
        cx.reporter.counters.recorded.count_failure(&in_flight.event.envelope.event_type, error.kind());

        // Throttling first lowers the limit on concurrent requests. If that is enough, the remedy is not needed.
        if error.kind() == ErrorKind::Throttled {
            match sender.calls.on_throttled(sender.publisher, &in_flight.event.envelope, &error, cx.now) {
                Reaction::RetryEvent => return retry_throttled(cx, sender, in_flight),
                Reaction::DelayRequests(_) => return sender.requeue(cx, in_flight),
                Reaction::Pause => {
                    // The remedy below pauses the topic or the destination.
                }
            }
        }

        self.remember(remedy, &error, sender.capabilities);
        record_for_relay_health(sender, &in_flight.event, remedy, &error);

        match remedy {
            Remedy::CountAttempt => sender.store(in_flight, StoreAction::CountAttempt(error)),
            Remedy::FailPermanently => fail_permanently(cx, sender, in_flight, &error),
            Remedy::PauseTopic(kind) => on_topic_failure(cx, sender, in_flight, kind, &error),
            Remedy::PauseDestination => pauses::pause_destination(cx, sender, in_flight, &error),
            Remedy::HandleLostAck => lost_acks::handle(cx, sender, in_flight, purpose, &error),
            Remedy::JudgeByOtherEvents => self.postpone_ambiguous(sender, in_flight, error),
        }
    }

    /// Whether the topic has had a failure in this batch, not counting those that have yet to be judged.
    pub(super) fn includes_topic(&self, topic: &str) -> bool {
        self.topics.contains(topic)
    }

    /// Does what has had to wait for the batch's acknowledgements.
    pub(super) fn finish(self, cx: &mut Context<'_>, sender: &mut Sender<'_>) {
        for failure in self.ambiguous {
            failure.judge(cx, sender);
        }

        if self.proves_destination_available {
            sender.destination.clear_outage(cx.now);
        }

        // A broker that throttles gets fewer events at a time. For other destinations, `on_throttled` in `handle` has
        // lowered the number of requests instead.
        if self.has_destination_throttled && sender.calls.is_destination_a_broker() {
            cx.window.halve_limit();
        }
    }

    fn remember(&mut self, remedy: Remedy, error: &PublishError, capabilities: Capabilities) {
        let is_about_one_event = remedy == Remedy::CountAttempt;
        let has_reached_handler = failed_handler(error, capabilities).is_some();
        self.proves_destination_available |= is_about_one_event || has_reached_handler;

        self.has_destination_throttled |= error.kind() == ErrorKind::Throttled && error.topic().is_none();

        if remedy != Remedy::JudgeByOtherEvents
            && let Some(topic) = error.topic()
        {
            self.topics.insert(topic.to_owned());
        }
    }

    fn postpone_ambiguous(&mut self, sender: &mut Sender<'_>, in_flight: InFlight, error: PublishError) {
        let topic = match render_topic(sender, &in_flight.event) {
            Ok(topic) => topic,
            Err(panic) => return sender.blame_for_panic(in_flight, &panic),
        };

        // Track the topic now, so that the acknowledgements of this batch count for it.
        sender.evidence.track_failing_topic(&topic);
        self.ambiguous.push(AmbiguousFailure { in_flight, topic, error });
    }
}

/// Requeues an event that was throttled because too many requests were in flight.
fn retry_throttled(cx: &mut Context<'_>, sender: &mut Sender<'_>, mut in_flight: InFlight) {
    // Each throttled request lowers the concurrency limit, and uses no attempt. An event that is always throttled must
    // not keep the limit down, so it waits longer if it has had such a failure before.
    let max_delay =
        if in_flight.event.has_failed_without_attempt() { MAX_DELAY_WITHOUT_ATTEMPT } else { MAX_FIRST_THROTTLE_DELAY };

    pauses::delay_event(cx, &mut in_flight.event, max_delay);
    sender.requeue(cx, in_flight);
}

/// Remembers a failure that may show that this relay is broken, so that another relay should take over.
fn record_for_relay_health(sender: &mut Sender<'_>, event: &Event, remedy: Remedy, error: &PublishError) {
    // Every error of a handler matters, because it shows whether that handler is down or running.
    if let Some(topic) = failed_handler(error, sender.capabilities) {
        sender.destination.streak.record_handler_failure(topic, error);
        return;
    }

    let would_fail_on_any_relay = matches!(remedy, Remedy::CountAttempt | Remedy::FailPermanently);
    if !would_fail_on_any_relay {
        sender.destination.streak.record_failure(event.id(), error);
    }
}

/// If the error comes from one of a consumer's handlers, returns the topic that names the handler.
fn failed_handler(error: &PublishError, capabilities: Capabilities) -> Option<&str> {
    // An ambiguous error may have a cause outside the handler, such as a privilege that the whole consumer lacks.
    if capabilities.topics_are_handlers && !error.is_ambiguous() { error.topic() } else { None }
}

fn fail_permanently(cx: &mut Context<'_>, sender: &mut Sender<'_>, mut in_flight: InFlight, error: &PublishError) {
    // A topic that rejects one specific event works.
    if let Some(topic) = error.topic() {
        pauses::resume_topic(cx, sender, topic);
    }

    // The event may have been suspected of crashing the relay, but the relay has survived it.
    in_flight.event.reset_crashes();

    let action = StoreAction::FailPermanently { kind: error.kind().as_str(), reason: error.report() };
    sender.store(in_flight, action);
}

/// Handles an error that names a topic. It pauses that topic, or the destination if that would not be enough.
fn on_topic_failure(
    cx: &mut Context<'_>,
    sender: &mut Sender<'_>,
    in_flight: InFlight,
    kind: PauseKind,
    error: &PublishError,
) {
    let topic = match render_topic(sender, &in_flight.event) {
        Ok(topic) => topic,
        Err(panic) => return sender.blame_for_panic(in_flight, &panic),
    };

    // A topic that throttles is paused even if the error is ambiguous. Such an error may also mean that the whole
    // destination is overloaded, which shows in the number of topics that fail.
    if error.is_ambiguous() {
        sender.evidence.track_failing_topic(&topic);
        pauses::open_breaker_if_many_topics_fail(cx, sender, error);
    }

    if error.topic() == Some(&topic) {
        pauses::pause_topic(cx, sender, in_flight, &topic, kind, PauseScope::AllEvents, error);
    } else {
        // The error names a topic other than the event's, so a pause of that topic would not hold the event back.
        pauses::pause_destination(cx, sender, in_flight, error);
    }
}

/// Asks the publisher for the event's topic. If the publisher panics, the error is the panic's message.
fn render_topic(sender: &Sender<'_>, event: &Event) -> Result<Arc<str>, String> {
    hints::try_topic(sender.publisher, &event.envelope).map(Arc::from)
}
