//! Decides what is at fault when an event fails.
//!
//! | At fault | Errors | Result |
//! |---|---|---|
//! | The event | `Failed`, `Rejected` | It waits for a retry, and the failure counts against it |
//! | The destination | Those that name no topic | Its breaker opens, and the event returns to the buffer |
//! | The topic | Those that name it | Its breaker opens, and the event returns to the buffer |
//! | The event or its topic | Ambiguous ones | The event waits for a retry, and other events show which it was |
//!
//! The refusal of a request is a matter of its topic at most. It is first met by sending less. And
//! an error that names a topic is as good as ambiguous if the event is a retry, or if the topic is selective.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use outbox_core::{ErrorKind, Outcome, PublishError};

use crate::engine::acks::LatestAcked;
use crate::engine::command::Verdict;
use crate::engine::context::Context;
use crate::engine::dispatch::LOG_TARGET;
use crate::engine::dispatch::faults::Occurrence;
use crate::engine::dispatch::hints::{self, PublisherPanic};
use crate::engine::dispatch::limits::Reaction;
use crate::engine::dispatch::sender::Sender;
use crate::engine::event::Event;
use crate::engine::failure::Evidence;
use crate::engine::window::InFlight;
use crate::telemetry::LogKind;

/// The longest delay of an event whose request was one too many.
const MAX_THROTTLE_DELAY: Duration = Duration::from_millis(100);

/// What an error says is at fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Suspect {
    Event(Verdict),
    EventOrTopic,
    Topic,
    Destination,
}

impl Suspect {
    fn of(error: &PublishError, topic: &str, sender: &Sender<'_>) -> Self {
        let names_topic = error.topic() == Some(topic);
        match error.kind() {
            ErrorKind::Rejected if error.is_dead_letter() => Self::Event(Verdict::DeadLetter),
            ErrorKind::Rejected => Self::Event(Verdict::Rejected),
            ErrorKind::Failed | ErrorKind::Misconfigured | ErrorKind::Unconfirmed if error.is_ambiguous() => {
                Self::EventOrTopic
            }
            ErrorKind::Failed => Self::Event(Verdict::Failed),
            ErrorKind::Throttled if sender.calls.are_requests() => Self::Topic,
            ErrorKind::Misconfigured | ErrorKind::Throttled | ErrorKind::Unconfirmed if names_topic => Self::Topic,
            ErrorKind::Unavailable if names_topic && sender.capabilities.calls.has_handlers() => Self::Topic,
            _ => Self::Destination,
        }
    }
}

/// A failed event with its error.
struct Failed {
    in_flight: InFlight,
    topic: Arc<str>,
    error: PublishError,
}

/// Handles the failures of one batch. The caller passes each to [`handle`](Self::handle), then handles the batch's
/// acknowledgements, and then calls [`finish`](Self::finish).
#[derive(Default)]
pub(crate) struct BatchFailures {
    /// Whether only one event has failed. The refusal of a whole group says nothing about any of its events.
    is_single: bool,
    /// An acknowledgement in the same batch must not resume these.
    paused_topics: HashSet<Arc<str>>,
    /// Whether a failure has shown that the destination is available, even if it has acknowledged nothing.
    proves_destination_available: bool,
    /// Whether a broker as a whole has throttled the batch.
    has_broker_throttled: bool,
    /// The reactions to throttling, by topic. A refused request lowers a limit only once, however many events it has.
    reactions: HashMap<Arc<str>, Reaction>,
}

impl BatchFailures {
    pub(crate) fn of(outcomes: &[Outcome]) -> Self {
        let errors = outcomes.iter().filter(|outcome| outcome.as_ref().is_err_and(|error| !error.is_deferred()));
        Self { is_single: errors.count() == 1, ..Self::default() }
    }

    /// Acts on one event's failure.
    pub(crate) fn handle(
        &mut self,
        cx: &mut Context<'_>,
        sender: &mut Sender<'_>,
        mut in_flight: InFlight,
        error: PublishError,
    ) {
        cx.reporter.counters.recorded.count_failure(&in_flight.event.envelope.event_type, error.kind());

        let topic: Arc<str> = match hints::try_topic(sender.publisher, &in_flight.event.envelope) {
            Ok(topic) => topic.into(),
            Err(PublisherPanic(message)) => return sender.blame_for_panic(in_flight, &message),
        };
        let suspect = Suspect::of(&error, &topic, sender);
        if suspect != Suspect::Destination {
            in_flight.event.suspicion.record_intact_connection();
        }

        // Every error of a handler shows whether that handler is down or running, unless its cause may lie outside.
        if sender.capabilities.calls.has_handlers() && error.topic().is_some() && !error.is_ambiguous() {
            sender.destination.history.record_handler_failure(&topic, &error);
            self.proves_destination_available = true;
        }

        let failed = Failed { in_flight, topic, error };
        match suspect {
            Suspect::Event(verdict) => self.blame_event(cx, sender, failed, verdict),
            Suspect::EventOrTopic => self.on_ambiguous_failure(cx, sender, failed),
            Suspect::Topic => self.on_topic_failure(cx, sender, failed),
            Suspect::Destination => {
                self.has_broker_throttled |= failed.error.kind() == ErrorKind::Throttled;
                pause_destination(cx, sender, failed.in_flight, &failed.error);
            }
        }
    }

    pub(crate) fn has_paused(&self, topic: &str) -> bool {
        self.paused_topics.contains(topic)
    }

    /// Acts on what the batch has shown about the destination as a whole.
    pub(crate) fn finish(self, cx: &mut Context<'_>, sender: &mut Sender<'_>) {
        if self.proves_destination_available {
            sender.destination.clear_outage(cx.now);
        }

        // A broker has no limit on concurrent requests to lower, so it gets fewer events in flight instead.
        if self.has_broker_throttled {
            cx.window.halve_limit();
        }
    }

    fn blame_event(&mut self, cx: &mut Context<'_>, sender: &mut Sender<'_>, mut failed: Failed, verdict: Verdict) {
        // A rejection alone proves nothing, because a publisher may reject an event without sending it.
        self.proves_destination_available |= verdict == Verdict::Failed;
        if verdict != Verdict::Failed && failed.error.topic().is_some() && !self.has_paused(&failed.topic) {
            resume_topic(cx, sender, &failed.topic);
        }

        failed.remember(None);
        sender.fail(failed.in_flight, verdict, &failed.error);
    }

    fn on_ambiguous_failure(&mut self, cx: &mut Context<'_>, sender: &mut Sender<'_>, mut failed: Failed) {
        if !is_to_blame(cx, &failed.in_flight.event) {
            return wait_unproven(cx, sender, failed, true);
        }

        // A blocked event is blamed without evidence that its topic works.
        let has_evidence = !failed.in_flight.event.is_blocked;
        self.proves_destination_available |= has_evidence;
        if has_evidence && sender.topics.find_paused(&failed.topic).is_none() {
            resume_topic(cx, sender, &failed.topic);
        }
        failed.remember(Some(failed.evidence(cx, sender, true)));

        // This kind would tell operators that a topic or a permission is missing, which other events have disproved.
        let Failed { in_flight, mut error, .. } = failed;
        if error.kind() == ErrorKind::Misconfigured {
            error = error.reclassified(ErrorKind::Failed);
        }
        sender.fail(in_flight, Verdict::Failed, &error);
    }

    fn on_topic_failure(&mut self, cx: &mut Context<'_>, sender: &mut Sender<'_>, mut failed: Failed) {
        let event = &failed.in_flight.event;

        let has_requests = sender.calls.are_requests();

        // A broker's topic comes and goes as a whole, and so does a URL on which a batch times out.
        let may_be_selective = self.is_single && has_requests && failed.error.kind() != ErrorKind::Unconfirmed;
        let is_singled_out = may_be_selective && event.call.follows_success;
        if is_singled_out {
            sender.topics.mark_selective(&failed.topic, cx.now);
        }

        // A selective topic asks for a delay on behalf of some events, so its limits stay as they are.
        let is_selective = may_be_selective && sender.topics.is_selective(&failed.topic);
        if event.is_waiting() || (is_selective && failed.error.retry_delay().is_some()) {
            return wait_unproven(cx, sender, failed, false);
        }

        // Fewer requests would not help, and would only slow down the healthy events behind this one.
        if is_selective && sender.topics.rules_out_overload(&failed.topic) {
            sender.calls.raise_limits(&failed.topic, cx.now);
            return wait_unproven(cx, sender, failed, false);
        }

        let is_throttled = has_requests && failed.error.kind() == ErrorKind::Throttled;
        let is_absorbed = is_throttled && self.try_absorb_throttling(cx, sender, &mut failed);
        if is_singled_out || (is_selective && !is_absorbed) {
            return wait_unproven(cx, sender, failed, false);
        }

        failed.remember(may_be_selective.then(|| failed.evidence(cx, sender, false)));
        if is_absorbed {
            sender.requeue(cx, failed.in_flight);
        } else {
            self.pause_topic(cx, sender, failed);
        }
    }

    /// Lowers the limit on concurrent requests after a throttled one. Returns whether that is enough, so that nothing
    /// needs a pause.
    fn try_absorb_throttling(&mut self, cx: &mut Context<'_>, sender: &mut Sender<'_>, failed: &mut Failed) -> bool {
        let Failed { in_flight: InFlight { event, .. }, topic, error } = failed;
        let reaction =
            *self.reactions.entry(Arc::clone(topic)).or_insert_with(|| sender.calls.on_throttled(topic, error, cx.now));

        if reaction == Reaction::RetryEvent {
            let delay = cx.config.retry_initial.min(MAX_THROTTLE_DELAY);
            event.not_before = Some(cx.now + delay.mul_f64(0.5 + cx.rng.f64() / 2.0));
        }
        reaction != Reaction::Pause
    }

    fn pause_topic(&mut self, cx: &mut Context<'_>, sender: &mut Sender<'_>, failed: Failed) {
        let was_reported = sender.topics.reason(&failed.topic).is_some();
        if !sender.topics.pause(&failed.topic, &failed.error, cx.now, cx.rng.f64()) {
            return pause_destination(cx, sender, failed.in_flight, &failed.error);
        }
        self.paused_topics.insert(Arc::clone(&failed.topic));

        // Without a topic in the error, the publisher has only this one, so operators see an outage of the destination.
        if failed.error.topic().is_none() {
            sender.destination.report_outage(&failed.error, cx.now);
        } else if !was_reported {
            log_failing_topic(cx, &failed);
        }

        record_for_relay_health(sender, &failed.in_flight.event, &failed.error);
        sender.requeue(cx, failed.in_flight);
    }
}

impl Failed {
    /// Begins to collect the evidence by which the event's next failure is judged.
    fn evidence(&self, cx: &Context<'_>, sender: &Sender<'_>, is_ambiguous: bool) -> Evidence {
        let place = self.error.destination_topic().map_or_else(|| Arc::clone(&self.topic), Arc::from);
        evidence_from(sender.acks.track_topic(&place), cx, sender, &self.in_flight.event, is_ambiguous)
    }

    /// Records the cause with the event.
    fn remember(&mut self, evidence: Option<Evidence>) {
        let failures = self.in_flight.event.failures.get_or_insert_default();
        failures.topic = Some(Arc::clone(&self.topic));
        failures.kind = Some(self.error.kind());
        failures.evidence = evidence;
    }
}

/// Returns the evidence of a failure that has just happened, for which acknowledgements in `acked` count.
pub(crate) fn evidence_from(
    acked: Arc<LatestAcked>,
    cx: &Context<'_>,
    sender: &Sender<'_>,
    event: &Event,
    is_ambiguous: bool,
) -> Evidence {
    let since = event.evidence().and_then(|earlier| earlier.ambiguous_since).unwrap_or(cx.now);
    Evidence { acked, failed_during: sender.acks.latest_started(), ambiguous_since: is_ambiguous.then_some(since) }
}

/// Whether an ambiguous failure is the event's own. Without evidence, it is after `blame_after`.
pub(crate) fn is_to_blame(cx: &Context<'_>, event: &Event) -> bool {
    // A blocked event is known to fail.
    if event.is_blocked {
        return true;
    }

    match event.evidence().and_then(|evidence| evidence.ambiguous_since) {
        Some(since) => {
            event.call.follows_success
                || event.call.started_at.is_some_and(|sent| sent - since >= cx.config.blame_after)
        }
        None => cx.config.blame_after.is_zero(),
    }
}

/// Has an event wait for a retry without using an attempt, and counts the failure against its topic.
fn wait_unproven(cx: &mut Context<'_>, sender: &mut Sender<'_>, mut failed: Failed, is_ambiguous: bool) {
    let Failed { in_flight: InFlight { event, .. }, topic, error } = &failed;
    let occurrence = match (event.is_waiting(), &event.failures) {
        (false, _) => Occurrence::First,
        (true, None) => Occurrence::FirstHere,
        (true, Some(_)) => Occurrence::Repeated,
    };

    // This says nothing about a topic that has worked since the event last failed, or that is busy with other requests.
    let is_shed = error.kind() == ErrorKind::Throttled && error.retry_delay().is_none() && sender.calls.in_flight > 0;
    if !event.call.follows_success && !is_shed {
        let was_reported = sender.topics.reason(topic).is_some();
        sender.topics.count_failure(
            topic,
            error,
            occurrence,
            event.call.started_at.unwrap_or(cx.now),
            cx.now,
            cx.rng.f64(),
        );
        if !was_reported && sender.topics.reason(topic).is_some() {
            log_failing_topic(cx, &failed);
        }
        record_for_relay_health(sender, event, error);
    }

    if occurrence == Occurrence::First && sender.topics.is_destination_down() {
        sender.destination.record_failure(error, cx.now, cx.rng.f64());
    }

    failed.remember(Some(failed.evidence(cx, sender, is_ambiguous)));
    sender.fail(failed.in_flight, Verdict::Unproven, &failed.error);
}

/// Opens the destination's breaker, and requeues the event that has failed.
pub(crate) fn pause_destination(cx: &mut Context<'_>, sender: &mut Sender<'_>, failed: InFlight, error: &PublishError) {
    cx.window.lower_limit_to(cx.config.cautious_window());
    record_for_relay_health(sender, &failed.event, error);
    sender.destination.record_failure(error, cx.now, cx.rng.f64());
    sender.requeue(cx, failed);
}

/// Records that a topic works, which resumes it if it is paused.
pub(crate) fn resume_topic(cx: &mut Context<'_>, sender: &mut Sender<'_>, topic: &str) {
    let Some(topic) = sender.topics.record_success(topic, cx.now) else { return };

    cx.buffer.wake_paused(&topic, cx.now);
    if cx.reporter.take_log_permit(LogKind::Topics, cx.now) {
        tracing::info!(target: LOG_TARGET, route = cx.config.name, topic = %topic, "topic resumed");
    }
}

/// Remembers a failure that may show that this relay is broken, so that another should take over.
fn record_for_relay_health(sender: &mut Sender<'_>, event: &Event, error: &PublishError) {
    // A handler's failures are recorded separately.
    let is_of_handler = sender.capabilities.calls.has_handlers() && error.topic().is_some() && !error.is_ambiguous();
    if !is_of_handler {
        sender.destination.history.record_failure(event.id(), error);
    }
}

fn log_failing_topic(cx: &mut Context<'_>, Failed { topic, error, .. }: &Failed) {
    if cx.reporter.take_log_permit(LogKind::Topics, cx.now) {
        tracing::warn!(
            target: LOG_TARGET,
            route = cx.config.name,
            topic = &**topic,
            error = error.log_report(),
            "topic paused until the error is resolved"
        );
    }
}
