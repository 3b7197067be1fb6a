//! Acts on the events of a batch that have failed. Each failure arrives with a `Remedy`:
//!
//! | Remedy | At fault | Result |
//! |---|---|---|
//! | `CountAttempt` | The event | It uses one of its `max_attempts`, and is retried later |
//! | `FailPermanently` | The event | It is not retried |
//! | `PauseTopic` | Its topic | The topic is paused, and the event is requeued without using an attempt |
//! | `PauseDestination` | The destination | All publishing is paused, and the event is requeued likewise |
//! | `HandleLostAck` | Unknown, as no response came | `lost_acks` decides between the event and the destination |
//! | `JudgeByOtherEvents` | Unknown, as with HTTP 500 | Other events' outcomes decide between the event and its topic |
//!
//! Most ambiguous errors get `JudgeByOtherEvents`. Throttling, as with HTTP 429, never does. It is first met by sending
//! less, and then by a pause.
//!
//! A blocked event is known to fail, so its ambiguous failures say nothing about its topic or this relay. They get
//! `CountAttempt` instead.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use outbox_core::{Capabilities, ErrorKind, PublishError};

use super::action::Remedy;
use super::ambiguous::{AmbiguousFailure, as_fault_of_event};
use super::capacity::Reaction;
use super::hints::PublisherPanic;
use super::pauses::{self, MAX_DELAY_WITHOUT_ATTEMPT};
use super::sender::Sender;
use super::topics::PauseScope;
use super::{hints, lost_acks};
use crate::OnDead;
use crate::engine::command::{PauseKind, Purpose, StoreAction};
use crate::engine::context::Context;
use crate::engine::event::Event;
use crate::engine::window::InFlight;

/// The maximum retry delay of an event that is throttled for the first time while others are accepted.
const MAX_FIRST_THROTTLE_DELAY: Duration = Duration::from_millis(100);

/// Handles the failures of one batch. The caller passes each to [`handle`](Self::handle), then handles the batch's
/// acknowledgements, and then calls [`finish`](Self::finish).
#[derive(Default)]
pub(super) struct BatchFailures {
    /// The failures with `JudgeByOtherEvents`, which wait for `finish`.
    ambiguous: Vec<AmbiguousFailure>,
    /// The topics of all other failures. An acknowledgement in the same batch must not resume them.
    failed_topics: HashSet<String>,
    /// Whether a failure has shown that the destination is available, even if it has acknowledged nothing.
    proves_destination_available: bool,
    /// Whether the destination as a whole has throttled the batch, and not just one topic.
    has_destination_throttled: bool,
    /// The reactions to throttling, by the topic that the error names. A refused request lowers a limit only once,
    /// however many events it carries.
    reactions: HashMap<Option<String>, Reaction>,
}

impl BatchFailures {
    /// Acts on one event's failure.
    pub(super) fn handle(
        &mut self,
        cx: &mut Context<'_>,
        sender: &mut Sender<'_>,
        mut in_flight: InFlight,
        purpose: &Purpose,
        mut remedy: Remedy,
        mut error: PublishError,
    ) {
        cx.reporter.counters.recorded.count_failure(&in_flight.event.envelope.event_type, error.kind());

        if error.kind() == ErrorKind::Throttled {
            let is_absorbed = self.try_absorb_throttling(cx, sender, &mut in_flight.event, &error);
            if is_absorbed {
                sender.requeue(cx, in_flight);
                return;
            }
        }

        if remedy == Remedy::JudgeByOtherEvents && in_flight.event.is_blocked() {
            in_flight.event.suspicion.record_intact_connection();
            remedy = Remedy::CountAttempt;
            error = as_fault_of_event(error);
        }

        self.note_for_finish(remedy, &error, sender.capabilities);
        self.note_failed_topic(remedy, &error);
        record_for_relay_health(sender, &in_flight.event, remedy, &error);

        if matches!(remedy, Remedy::PauseDestination | Remedy::HandleLostAck) {
            cx.window.lower_limit_to(cx.config.cautious_window());
        }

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
        self.failed_topics.contains(topic)
    }

    /// Judges the postponed failures, and acts on what the batch has shown about the destination as a whole.
    pub(super) fn finish(self, cx: &mut Context<'_>, sender: &mut Sender<'_>) {
        for failure in self.ambiguous {
            failure.judge(cx, sender);
        }

        if self.proves_destination_available {
            sender.destination.clear_outage(cx.now);
        }

        // A broker has no limit on concurrent requests for `try_absorb_throttling` to lower. So it gets fewer events in
        // flight instead.
        if self.has_destination_throttled && sender.calls.is_destination_a_broker() {
            cx.window.halve_limit();
        }
    }

    /// Lowers the limit on concurrent requests after a throttled one. Returns whether that is enough, so that the event
    /// only has to be requeued, and nothing is paused.
    fn try_absorb_throttling(
        &mut self,
        cx: &mut Context<'_>,
        sender: &mut Sender<'_>,
        event: &mut Event,
        error: &PublishError,
    ) -> bool {
        let reaction = self
            .reactions
            .entry(error.topic().map(str::to_owned))
            .or_insert_with(|| sender.calls.on_throttled(sender.publisher, &event.envelope, error, cx.now));

        match reaction {
            Reaction::RetryEvent => {
                delay_throttled(cx, event);
                true
            }
            // All requests are delayed, so the event needs no delay of its own.
            Reaction::DelayRequests(_) => true,
            Reaction::Pause => false,
        }
    }

    /// Notes what a failure shows about the destination as a whole.
    fn note_for_finish(&mut self, remedy: Remedy, error: &PublishError, capabilities: Capabilities) {
        // `FailPermanently` alone proves nothing: a publisher may reject an event without sending it.
        let uses_attempt = remedy == Remedy::CountAttempt;
        let has_reached_handler = failed_handler(error, capabilities).is_some();
        self.proves_destination_available |= uses_attempt || has_reached_handler;

        self.has_destination_throttled |= error.kind() == ErrorKind::Throttled && error.topic().is_none();
    }

    fn note_failed_topic(&mut self, remedy: Remedy, error: &PublishError) {
        if remedy != Remedy::JudgeByOtherEvents
            && let Some(topic) = error.topic()
        {
            self.failed_topics.insert(topic.to_owned());
        }
    }

    fn postpone_ambiguous(&mut self, sender: &mut Sender<'_>, in_flight: InFlight, error: PublishError) {
        let topic = match render_topic(sender, &in_flight.event) {
            Ok(topic) => topic,
            Err(PublisherPanic(message)) => return sender.blame_for_panic(in_flight, &message),
        };

        // From now on, the topic's acknowledgements are kept as evidence. That includes those of this batch.
        sender.evidence.track_failing_topic(&topic);
        self.ambiguous.push(AmbiguousFailure { in_flight, topic, error });
    }
}

/// Delays a throttled event. One that is always throttled must not keep the concurrency limit down, so it waits longer
/// after its first failure.
fn delay_throttled(cx: &mut Context<'_>, event: &mut Event) {
    let has_uncounted_failure = event.has_failed_without_attempt();
    let max_delay = if has_uncounted_failure { MAX_DELAY_WITHOUT_ATTEMPT } else { MAX_FIRST_THROTTLE_DELAY };
    pauses::delay_event(cx, event, max_delay);
}

/// Remembers a failure that may show that this relay is broken, so that another relay should take over.
fn record_for_relay_health(sender: &mut Sender<'_>, event: &Event, remedy: Remedy, error: &PublishError) {
    // Every error of a handler matters, because it shows whether that handler is down or running.
    if let Some(topic) = failed_handler(error, sender.capabilities) {
        sender.destination.history.record_handler_failure(topic, error);
        return;
    }

    let would_fail_on_any_relay = match remedy {
        Remedy::CountAttempt | Remedy::FailPermanently => true,
        Remedy::HandleLostAck => event.is_blocked(),
        Remedy::PauseTopic(_) | Remedy::PauseDestination | Remedy::JudgeByOtherEvents => false,
    };
    if !would_fail_on_any_relay {
        sender.destination.history.record_failure(event.id(), error);
    }
}

/// If the error comes from one of a consumer's handlers, returns the topic that names the handler.
fn failed_handler(error: &PublishError, capabilities: Capabilities) -> Option<&str> {
    // An ambiguous error may have a cause outside the handler, such as a privilege that the whole consumer lacks.
    if capabilities.topics_are_handlers && !error.is_ambiguous() { error.topic() } else { None }
}

fn fail_permanently(cx: &mut Context<'_>, sender: &mut Sender<'_>, mut in_flight: InFlight, error: &PublishError) {
    // A rejection that names a topic proves that the topic is up, so resume it.
    if let Some(topic) = error.topic() {
        pauses::resume_topic(cx, sender, topic);
    }

    // The event may have been suspected of crashing the relay, but the relay has survived it.
    in_flight.event.reset_crashes();

    let kind = error.kind().as_str();
    let reason = error.into();
    let action = if error.is_dead_letter() && cx.config.on_dead != OnDead::Block {
        StoreAction::DeadLetter { kind, reason }
    } else {
        StoreAction::FailPermanently { kind, reason }
    };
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
        Err(PublisherPanic(message)) => return sender.blame_for_panic(in_flight, &message),
    };

    // An ambiguous error may mean that the whole destination is overloaded, which shows in how many topics fail.
    if error.is_ambiguous() {
        sender.evidence.track_failing_topic(&topic);
        pauses::pause_destination_if_many_topics_fail(cx, sender, error);
    }

    if error.topic() == Some(&topic) {
        pauses::pause_topic(cx, sender, in_flight, &topic, kind, PauseScope::AllEvents, error);
    } else {
        // The error names a topic other than the event's, so a pause of that topic would not hold the event back.
        pauses::pause_destination(cx, sender, in_flight, error);
    }
}

fn render_topic(sender: &Sender<'_>, event: &Event) -> Result<Arc<str>, PublisherPanic> {
    hints::try_topic(sender.publisher, &event.envelope).map(Arc::from)
}
