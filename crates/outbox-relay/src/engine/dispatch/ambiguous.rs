//! Acts on an ambiguous failure.
//!
//! `Evidence` decides whether the event is to blame. An event that is not blamed is retried after a short delay, or its
//! topic is paused.

use std::sync::Arc;

use outbox_core::{ErrorKind, PublishError};

use super::pauses::{self, MAX_DELAY_WITHOUT_ATTEMPT};
use super::sender::Sender;
use super::topics::PauseScope;
use crate::engine::command::{PauseKind, StoreAction};
use crate::engine::context::Context;
use crate::engine::window::InFlight;

/// An ambiguous failure that has yet to be judged.
pub(super) struct AmbiguousFailure {
    pub(super) in_flight: InFlight,
    pub(super) topic: Arc<str>,
    pub(super) error: PublishError,
}

impl AmbiguousFailure {
    /// Blames the event, delays it or pauses its topic.
    pub(super) fn judge(mut self, cx: &mut Context<'_>, sender: &mut Sender<'_>) {
        let event = &mut self.in_flight.event;

        // The connection is intact, so this also ends any suspicion that the event breaks it.
        event.suspicion.record_topic_failure();

        // This was decided before the event was sent, so that evidence which has arrived since does not count.
        let is_blamed = event.call.blame_on_failure;

        // The failure is recorded even if the event is blamed, because the event's next failure is judged by it.
        let suggested_pause = sender.evidence.record_failure_and_suggest_pause(
            event.id(),
            event.call.number,
            &self.topic,
            self.error.destination_topic(),
            cx.now,
        );

        if is_blamed {
            sender.store(self.in_flight, StoreAction::CountAttempt(as_fault_of_event(self.error)));
        } else {
            self.retry_or_pause(cx, sender, suggested_pause);
        }
    }

    /// Handles a failure for which the event is not blamed. A `PauseScope` says whether all events of the topic wait,
    /// or only those that have failed.
    fn retry_or_pause(self, cx: &mut Context<'_>, sender: &mut Sender<'_>, suggested_pause: Option<PauseScope>) {
        pauses::pause_destination_if_many_topics_fail(cx, sender, &self.error);

        let is_unanswered = self.error.kind() == ErrorKind::Unconfirmed;
        let scope = match suggested_pause {
            Some(scope) => scope,
            None if is_unanswered && is_stalled(sender, &self.topic) => PauseScope::FailedEvents,
            None => return self.retry(cx, sender),
        };

        let kind = if is_unanswered { PauseKind::Unresponsive } else { PauseKind::Refused };
        pauses::pause_topic(cx, sender, self.in_flight, &self.topic, kind, scope, &self.error);
    }

    fn retry(self, cx: &mut Context<'_>, sender: &mut Sender<'_>) {
        let Self { mut in_flight, error, .. } = self;
        pauses::delay_event(cx, &mut in_flight.event, MAX_DELAY_WITHOUT_ATTEMPT);

        let message = "publish failed; retrying without using an attempt";
        cx.log_event(&in_flight.event, error.kind().as_str(), &error.log_report(), message);
        sender.requeue(cx, in_flight);
    }
}

/// Whether the topic has as many requests in flight as it may, and none has had a response for a while.
fn is_stalled(sender: &Sender<'_>, topic: &str) -> bool {
    sender.calls.slots().is_some_and(|slots| slots.is_stalled(topic))
}

/// Returns the error to store for an ambiguous failure that has proved to be the event's fault.
pub(super) fn as_fault_of_event(error: PublishError) -> PublishError {
    match error.kind() {
        // This kind would tell operators that a topic or a permission is missing, which other events have disproved.
        ErrorKind::Misconfigured => error.reclassified(ErrorKind::Failed),
        _ => error,
    }
}
