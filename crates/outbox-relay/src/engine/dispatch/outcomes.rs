//! Acts on the outcome of each event of a publish call.
//!
//! An acknowledged event goes to the completion stage, which deletes it. After a failure, whatever caused it must wait:
//!
//! | At fault | Result |
//! |---|---|
//! | The event | It uses one of its `max_attempts` and is retried later, or it fails permanently |
//! | Its topic | The topic is paused. The event returns to the queue without using an attempt |
//! | The destination | The circuit breaker opens, which stops all publishing. The event returns to the queue likewise |
//!
//! A failure is *ambiguous* if the error does not show which of these applies, as with a timeout or HTTP 500.
//! `Evidence` judges it by the outcomes of other events.
//!
//! A *connection suspect* is an event that has lost two acknowledgements in a row. It may be what breaks the
//! connection, so it is sent alone. An event that may be crashing the relay is sent with a *crash marker*: a crash that
//! is stored against it in advance, and must be cleared if the relay survives.
//!
//! A broker takes a batch in each call. A webhook takes one request, and so does a consumer, for which each topic is
//! the *handler* of one event type.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use outbox_core::{Capabilities, ErrorKind, Outcome, PublishError, Publisher, Receipt};

use super::action::{Action, Remedy, classify};
use super::calls::Calls;
use super::capacity::Reaction;
use super::destination::Destination;
use super::evidence::Evidence;
use super::hints;
use super::isolation::Isolation;
use super::topics::{PauseChange, PauseScope, PausedTopics, TopicFailure};
use super::trace::trace;
use crate::engine::command::{PauseKind, Purpose, StoreAction};
use crate::engine::context::Context;
use crate::engine::event::Event;
use crate::engine::window::InFlight;
use crate::telemetry::{Counters, LogKind};

/// This module logs under the name of its stage.
const LOG_TARGET: &str = "outbox_relay::engine::dispatch";

/// The maximum retry delay after a failure that uses no attempt. Such a failure is not stored, so the route's status
/// shows no problem until the event fails again. A short delay keeps that gap small.
const MAX_DELAY_WITHOUT_ATTEMPT: Duration = Duration::from_secs(1);

/// The maximum retry delay of an event that is throttled for the first time while others are accepted.
const MAX_FIRST_THROTTLE_DELAY: Duration = Duration::from_millis(100);

/// Handles one response. It borrows the parts of the dispatch stage that outcomes can change.
pub(super) struct OutcomeHandler<'a> {
    pub(super) publisher: &'a dyn Publisher,
    pub(super) capabilities: Capabilities,
    pub(super) destination: &'a mut Destination,
    pub(super) paused_topics: &'a mut PausedTopics,
    pub(super) evidence: &'a mut Evidence,
    pub(super) calls: &'a mut Calls,
    pub(super) isolation: &'a mut Isolation,
    /// What the completion stage must store about each event.
    pub(super) store_actions: &'a mut Vec<(InFlight, StoreAction)>,
}

impl OutcomeHandler<'_> {
    /// Acts on the outcome of each event, and on what the failures show about the destination.
    pub(super) fn on_outcomes(
        &mut self,
        cx: &mut Context<'_>,
        batch: Vec<InFlight>,
        purpose: &Purpose,
        outcomes: Vec<Outcome>,
    ) {
        trace(&cx.config.name, &batch, &outcomes);
        let has_groups = cx.config.grouping.is_some();
        let actions = classify(&batch, outcomes, purpose, self.capabilities, has_groups);

        let mut acks = Vec::with_capacity(batch.len());
        let mut failures = BatchFailures::default();

        // Go from the last event to the first, because a requeued event returns to the front of its aggregate's queue.
        for (in_flight, action) in batch.into_iter().zip(actions).rev() {
            match action {
                Action::Ack(receipt) => acks.push((in_flight, receipt)),
                Action::Requeue => self.requeue(cx, in_flight),
                Action::Defer => {
                    // The publisher could not keep this many events of the aggregate in order, so send fewer next time.
                    cx.queue.lower_max_per_batch(in_flight.event.key);
                    self.requeue(cx, in_flight);
                }
                Action::Fail(remedy, error) => self.on_failure(cx, in_flight, purpose, remedy, error, &mut failures),
            }
        }

        // Acknowledgements come after the failures above, because they must not undo a pause that those have caused.
        self.on_acks(cx, acks, &failures.topics);

        // Ambiguous failures come last, because an acknowledgement in the same batch shows that their topic works.
        for failure in failures.ambiguous {
            self.on_ambiguous(cx, failure);
        }

        if failures.has_destination_responded {
            self.destination.clear_outage(cx.now);
        }

        // A broker that throttles gets fewer events at a time. Other destinations already get fewer requests.
        if failures.has_destination_throttled && self.calls.is_destination_a_broker() {
            cx.window.halve_limit();
        }
    }

    fn on_acks(&mut self, cx: &mut Context<'_>, acks: Vec<(InFlight, Receipt)>, failed_in_batch: &HashSet<String>) {
        // One topic per call is enough to show that this relay can deliver, and rendering a topic allocates. If the
        // publisher panics over the topic, the delivery still counts, under an empty name.
        if let Some((any_acked, _)) = acks.first() {
            let topic = hints::try_topic(self.publisher, &any_acked.event.envelope).unwrap_or_default();
            self.destination.streak.record_delivery(&topic);
        }

        for (in_flight, receipt) in acks {
            Counters::increment(&cx.reporter.counters.duplicates_reported, usize::from(receipt.duplicate));
            Counters::increment(&cx.reporter.counters.dropped, usize::from(receipt.dropped));

            self.destination.record_ack(cx.now);
            cx.window.raise_limit();
            self.record_working_topic(cx, &in_flight.event, failed_in_batch);

            self.store_actions.push((in_flight, StoreAction::Settle));
        }
    }

    /// Records an acknowledgement as evidence that the event's topic works. A paused topic resumes, unless it has also
    /// failed in this batch.
    fn record_working_topic(&mut self, cx: &mut Context<'_>, event: &Event, failed_in_batch: &HashSet<String>) {
        // Rendering a topic allocates, so it is skipped while no topic has failed.
        let needs_topic = !self.paused_topics.is_empty() || self.evidence.needs_topics();
        if !needs_topic {
            self.evidence.record_ack(event.id(), event.call.number, None, cx.now);
            return;
        }

        let topic = hints::try_topic(self.publisher, &event.envelope).ok();
        self.evidence.record_ack(event.id(), event.call.number, topic.as_deref(), cx.now);
        let Some(topic) = topic else { return };

        // A publisher that sends each event to several targets has a topic at each of them, and all have worked.
        let fan_out_topics = hints::fan_out_topics(self.publisher, &event.envelope);
        self.evidence.record_fan_out_ack(event.call.number, &fan_out_topics);

        if let Some(paused) = self.paused_topics.find_paused(&topic)
            && !failed_in_batch.contains(&*paused)
        {
            self.resume_topic_unless_delayed(cx, &paused);
        }
    }

    /// Acts on one event's failure, and adds to `failures` what must wait for the rest of its batch.
    ///
    /// A throttled request first lowers the concurrency limit. If that is enough, nothing needs to pause, and `remedy`
    /// is not applied.
    fn on_failure(
        &mut self,
        cx: &mut Context<'_>,
        in_flight: InFlight,
        purpose: &Purpose,
        remedy: Remedy,
        error: PublishError,
        failures: &mut BatchFailures,
    ) {
        cx.reporter.counters.recorded.count_failure(&in_flight.event.envelope.event_type, error.kind());

        if error.kind() == ErrorKind::Throttled {
            match self.calls.on_throttled(self.publisher, &in_flight.event.envelope, &error, cx.now) {
                Reaction::RetryEvent => return self.retry_throttled(cx, in_flight),
                Reaction::DelayRequests(_) => return self.requeue(cx, in_flight),
                Reaction::Pause => {}
            }
        }

        failures.add(remedy, &error);
        // A handler that fails has been reached, so the destination as a whole is available.
        failures.has_destination_responded |= self.failed_handler(&error).is_some();
        self.record_for_relay_health(&in_flight.event, remedy, &error);

        match remedy {
            Remedy::CountAttempt => self.store_actions.push((in_flight, StoreAction::CountAttempt(error))),
            Remedy::FailPermanently => self.fail_permanently(cx, in_flight, &error),
            Remedy::PauseTopic(kind) => self.on_topic_failure(cx, in_flight, kind, &error),
            Remedy::PauseDestination => self.on_destination_failure(cx, in_flight, purpose, &error),
            Remedy::JudgeByHealthCheck => self.on_suspect_lost_ack(cx, in_flight, purpose, &error),
            Remedy::JudgeByOtherEvents => self.postpone_ambiguous(in_flight, error, failures),
        }
    }

    /// If the error shows that the call reached one of a consumer's handlers, returns the topic that names the handler.
    fn failed_handler<'e>(&self, error: &'e PublishError) -> Option<&'e str> {
        if self.capabilities.topics_are_handlers && !error.is_ambiguous() { error.topic() } else { None }
    }

    /// Remembers a failure that may show that this relay is broken, so that another relay should take over.
    fn record_for_relay_health(&mut self, event: &Event, remedy: Remedy, error: &PublishError) {
        // Every error of a handler matters, because it shows whether that handler is down or running.
        if let Some(topic) = self.failed_handler(error) {
            self.destination.streak.record_handler_failure(topic, error);
            return;
        }

        let would_fail_on_any_relay = matches!(remedy, Remedy::CountAttempt | Remedy::FailPermanently);
        if !would_fail_on_any_relay {
            self.destination.streak.record_failure(event.id(), error);
        }
    }

    /// Requeues an event that was throttled because too many requests were in flight.
    fn retry_throttled(&mut self, cx: &mut Context<'_>, mut in_flight: InFlight) {
        // Each throttled request lowers the concurrency limit. An event that is always throttled must not keep the
        // limit down, so it waits longer from its second backoff on.
        let has_backed_off_before = in_flight.event.has_failed_without_attempt();
        let max_delay = if has_backed_off_before { MAX_DELAY_WITHOUT_ATTEMPT } else { MAX_FIRST_THROTTLE_DELAY };

        back_off(cx, &mut in_flight.event, max_delay);
        self.requeue(cx, in_flight);
    }

    /// Fails an event permanently. A topic that rejects one specific event works, so it resumes if it was paused.
    fn fail_permanently(&mut self, cx: &mut Context<'_>, mut in_flight: InFlight, error: &PublishError) {
        if let Some(topic) = error.topic().and_then(|topic| self.paused_topics.find_paused(topic)) {
            self.resume_topic_unless_delayed(cx, &topic);
        }

        // The relay has survived the publish, so this also clears any crash marker.
        in_flight.event.reset_crashes();
        let action = StoreAction::FailPermanently { kind: error.kind().as_str(), reason: error.report() };
        self.store_actions.push((in_flight, action));
    }

    /// Pauses all events of the topic that an error names.
    fn on_topic_failure(&mut self, cx: &mut Context<'_>, in_flight: InFlight, kind: PauseKind, error: &PublishError) {
        let topic = match hints::try_topic(self.publisher, &in_flight.event.envelope).map(Arc::<str>::from) {
            Ok(topic) => topic,
            Err(panic) => return self.blame_for_panic(in_flight, &panic),
        };

        // An error that names a topic can still be ambiguous, because the whole destination may be overloaded.
        if error.is_ambiguous() {
            self.evidence.track_failing_topic(&topic);
            self.pause_destination_if_many_topics_fail(cx, error);
        }

        if error.topic() == Some(&topic) {
            self.pause_topic(cx, in_flight, &topic, kind, PauseScope::AllEvents, error);
        } else {
            // The error names a topic other than the event's. Pausing that topic would not stop the event from being
            // resent, so pause the whole destination.
            self.pause_destination(cx, error);
            self.requeue(cx, in_flight);
        }
    }

    /// Pauses the whole destination. The event uses no attempt, but a lost acknowledgement can make it a suspect.
    fn on_destination_failure(
        &mut self,
        cx: &mut Context<'_>,
        mut in_flight: InFlight,
        purpose: &Purpose,
        error: &PublishError,
    ) {
        if error.kind() == ErrorKind::Unconfirmed {
            raise_connection_suspicion(&mut in_flight.event, purpose);
            if in_flight.event.suspicion.is_connection_suspect() {
                self.evidence.record_connection_failure(in_flight.event.id(), cx.now);
            }
        }

        self.pause_destination(cx, error);
        self.requeue(cx, in_flight);
    }

    /// Handles a connection suspect that lost its acknowledgement although it was sent alone.
    fn on_suspect_lost_ack(
        &mut self,
        cx: &mut Context<'_>,
        mut suspect: InFlight,
        purpose: &Purpose,
        error: &PublishError,
    ) {
        if !has_evidence_against(&suspect.event) {
            // This may simply be an outage.
            self.on_destination_failure(cx, suspect, purpose, error);
            return;
        }

        raise_connection_suspicion(&mut suspect.event, purpose);
        self.evidence.record_connection_failure(suspect.event.id(), cx.now);

        // The result of this health check goes to `judge_connection_suspect`.
        self.destination.pause_until_checked(cx.now, cx.rng.f64());

        // Only one suspect can wait for that check.
        if let Some(replaced) = self.isolation.keep_until_health_check(suspect) {
            self.requeue(cx, replaced);
        }
    }

    /// Judges a connection suspect that lost its acknowledgement although it was sent alone, by the health check that
    /// followed. The suspect uses an attempt only if the destination is healthy.
    pub(super) fn judge_connection_suspect(
        &mut self,
        cx: &mut Context<'_>,
        suspect: InFlight,
        is_destination_healthy: bool,
    ) {
        if !is_destination_healthy {
            self.requeue(cx, suspect);
            return;
        }

        self.destination.clear_outage(cx.now);
        let detail = "sent alone, the event was not acknowledged although the broker responded to a probe";
        let error = PublishError::new(ErrorKind::Unconfirmed, detail);
        self.store_actions.push((suspect, StoreAction::CountAttempt(error)));
    }

    /// Keeps an ambiguous failure in `failures`, to be judged after the acknowledgements of its batch.
    fn postpone_ambiguous(&mut self, in_flight: InFlight, error: PublishError, failures: &mut BatchFailures) {
        let topic = match hints::try_topic(self.publisher, &in_flight.event.envelope).map(Arc::<str>::from) {
            Ok(topic) => topic,
            Err(panic) => return self.blame_for_panic(in_flight, &panic),
        };

        self.evidence.track_failing_topic(&topic);
        failures.ambiguous.push(Ambiguous { in_flight, topic, error });
    }

    /// Blames the event for an ambiguous failure if the evidence allows it. Otherwise delays the event or pauses its
    /// topic.
    fn on_ambiguous(&mut self, cx: &mut Context<'_>, mut failure: Ambiguous) {
        let event = &mut failure.in_flight.event;
        clear_connection_suspicion(event);

        // The failure is recorded even if the event is blamed, because the event's next failure is judged by it.
        let pause_unless_blamed = self.evidence.record_ambiguous_failure(
            event.id(),
            event.call.number,
            &failure.topic,
            failure.error.destination_topic(),
            cx.now,
        );

        if has_evidence_against(event) {
            self.store_actions.push((failure.in_flight, StoreAction::CountAttempt(as_fault_of_event(failure.error))));
        } else {
            self.retry_or_pause(cx, failure, pause_unless_blamed);
        }
    }

    /// Handles an ambiguous failure for which the event is not blamed. `pause` is what the evidence calls for.
    fn retry_or_pause(&mut self, cx: &mut Context<'_>, failure: Ambiguous, pause: Option<PauseScope>) {
        let Ambiguous { in_flight, topic, error } = failure;
        self.pause_destination_if_many_topics_fail(cx, &error);

        let is_ack_lost = error.kind() == ErrorKind::Unconfirmed;
        let kind = if is_ack_lost { PauseKind::Unresponsive } else { PauseKind::Refused };

        // A topic is stalled if none of its requests has had a response for a while. It then pauses in any case.
        let is_topic_stalled = is_ack_lost && self.calls.slots().is_some_and(|slots| slots.is_stalled(&topic));
        let pause = if is_topic_stalled { pause.or(Some(PauseScope::FailedEvents)) } else { pause };

        match pause {
            Some(scope) => self.pause_topic(cx, in_flight, &topic, kind, scope, &error),
            None => self.retry_without_attempt(cx, in_flight, &error),
        }
    }

    fn retry_without_attempt(&mut self, cx: &mut Context<'_>, mut in_flight: InFlight, error: &PublishError) {
        back_off(cx, &mut in_flight.event, MAX_DELAY_WITHOUT_ATTEMPT);

        let message = "publish failed; retrying without using an attempt";
        cx.log_event(&in_flight.event, error.kind().as_str(), &error.report(), message);
        self.requeue(cx, in_flight);
    }

    /// Opens the circuit breaker, and reports an outage.
    fn pause_destination(&mut self, cx: &mut Context<'_>, error: &PublishError) {
        let jitter = cx.rng.f64();
        self.destination.record_failure(error, cx.now, jitter);
    }

    fn pause_destination_if_many_topics_fail(&mut self, cx: &mut Context<'_>, error: &PublishError) {
        if self.evidence.is_destination_down() {
            self.pause_destination(cx, error);
        }
    }

    /// Counts a panic of the publisher as one of the event's attempts.
    fn blame_for_panic(&mut self, mut in_flight: InFlight, panic: &str) {
        in_flight.event.suspicion.record_panic();

        let error = PublishError::new(ErrorKind::Failed, format!("the publisher panicked: {panic}"));
        self.store_actions.push((in_flight, StoreAction::CountAttempt(error)));
    }

    /// Requeues the event and pauses its topic, or the whole destination if too many topics are paused.
    fn pause_topic(
        &mut self,
        cx: &mut Context<'_>,
        mut in_flight: InFlight,
        topic: &str,
        kind: PauseKind,
        scope: PauseScope,
        error: &PublishError,
    ) {
        if !self.paused_topics.has_room_for(topic) {
            self.pause_destination(cx, error);
            self.requeue(cx, in_flight);
            return;
        }

        let failure = TopicFailure::new(kind, scope, error);
        let change = self.paused_topics.pause(topic, failure, cx.now, || cx.rng.f64());
        if change == PauseChange::Started && cx.reporter.take_log_permit(LogKind::Topics, cx.now) {
            tracing::warn!(
                target: LOG_TARGET,
                route = cx.config.name,
                topic,
                error = error.report(),
                "topic paused until the error is resolved"
            );
        }

        clear_connection_suspicion(&mut in_flight.event);
        self.requeue(cx, in_flight);
    }

    /// Ends a topic's pause, unless the topic has asked for a delay that is not over.
    fn resume_topic_unless_delayed(&mut self, cx: &mut Context<'_>, topic: &Arc<str>) {
        if self.paused_topics.is_in_requested_delay(topic, cx.now) {
            return;
        }

        self.paused_topics.resume(topic);
        cx.queue.wake_paused(topic, cx.now);

        if cx.reporter.take_log_permit(LogKind::Topics, cx.now) {
            tracing::info!(target: LOG_TARGET, route = cx.config.name, topic = %topic, "topic resumed");
        }
    }

    /// Handles a publish call that panicked. That uses an attempt only if the event was alone in its batch. Otherwise
    /// each event is sent again in a batch of its own.
    pub(super) fn on_panic(&mut self, cx: &mut Context<'_>, batch: Vec<InFlight>, panic: &str) {
        let events = batch.len();
        if cx.reporter.take_log_permit(LogKind::Panics, cx.now) {
            tracing::error!(target: LOG_TARGET, route = cx.config.name, events, panic, "the publisher panicked");
        }

        for mut in_flight in batch {
            if events == 1 {
                cx.reporter.counters.recorded.count_failure(&in_flight.event.envelope.event_type, ErrorKind::Failed);
                self.blame_for_panic(in_flight, panic);
            } else {
                in_flight.event.suspicion.record_panic();
                self.requeue(cx, in_flight);
            }
        }
    }

    /// Returns an event to the queue without using an attempt. If it has a crash marker, the completion stage clears
    /// that first, and requeues the event afterwards.
    pub(super) fn requeue(&mut self, cx: &mut Context<'_>, in_flight: InFlight) {
        if in_flight.event.has_crash_marker {
            self.store_actions.push((in_flight, StoreAction::ClearCrashMarker));
        } else {
            cx.requeue(in_flight);
        }
    }
}

/// What the failures of one batch leave to be done after its acknowledgements.
#[derive(Default)]
struct BatchFailures {
    ambiguous: Vec<Ambiguous>,
    /// The topics that failed. An acknowledgement in the same batch does not resume them.
    topics: HashSet<String>,
    has_destination_responded: bool,
    /// Whether the destination as a whole has applied backpressure, and not just one topic.
    has_destination_throttled: bool,
}

impl BatchFailures {
    fn add(&mut self, remedy: Remedy, error: &PublishError) {
        // A destination that fails a specific event is available, even if it acknowledges nothing.
        self.has_destination_responded |= remedy == Remedy::CountAttempt;
        self.has_destination_throttled |= error.kind() == ErrorKind::Throttled && error.topic().is_none();

        if remedy != Remedy::JudgeByOtherEvents
            && let Some(topic) = error.topic()
        {
            self.topics.insert(topic.to_owned());
        }
    }
}

/// A failure that is judged by the outcomes of other events.
struct Ambiguous {
    in_flight: InFlight,
    topic: Arc<str>,
    error: PublishError,
}

/// Whether it was known, before the event was sent, that a failure would be its own fault. That is normally because it
/// has failed before, and other events have succeeded since.
fn has_evidence_against(event: &Event) -> bool {
    event.call.blame_on_failure
}

/// Records a lost acknowledgement, which brings the event closer to being a connection suspect.
fn raise_connection_suspicion(event: &mut Event, purpose: &Purpose) {
    if purpose.is_topic_probe() {
        event.suspicion.record_lost_ack_of_probe();
    } else {
        event.suspicion.record_lost_ack();
    }
}

/// Records a failure on the event's topic that has left the connection intact, so the event need not be sent alone.
fn clear_connection_suspicion(event: &mut Event) {
    event.suspicion.record_topic_failure();
}

/// Returns the error to store for an ambiguous failure that has proved to be the event's fault.
fn as_fault_of_event(error: PublishError) -> PublishError {
    match error.kind() {
        // This kind would tell operators that a topic or a permission is missing, which other events have disproved.
        ErrorKind::Misconfigured => PublishError::new(ErrorKind::Failed, error.report()),
        _ => error,
    }
}

/// Delays an event by at most `max` after a failure that uses no attempt.
fn back_off(cx: &mut Context<'_>, event: &mut Event, max: Duration) {
    let delay = cx.config.retry_initial.min(max);
    let jitter_factor = 0.5 + cx.rng.f64() / 2.0;
    event.backoff_until = Some(cx.now + delay.mul_f64(jitter_factor));
}
