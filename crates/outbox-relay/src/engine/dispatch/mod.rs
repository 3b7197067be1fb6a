//! The dispatch stage: takes events from the queue, starts publish calls and acts on their results.
//!
//! The pipeline calls [`Dispatch::poll`] to start calls, and the `on_*` methods with their responses. The stage does no
//! I/O itself. It produces commands for the executor, and `StoreAction`s for the completion stage. With each
//! call it gets a `LeaseGrant`, which says whether the lease allows publishing.
//!
//! | Word | Meaning |
//! |---|---|
//! | Window | The limit on events that have been sent, and whose outcome is not stored yet |
//! | Slot | A topic's right to one request in flight, if the destination takes requests instead of batches |
//! | Hold | A reason why an event must wait for its topic: a pause, or the lack of a slot |
//! | Quota | This outbox's share of the limits, if the process serves many outboxes |
//! | Handler | A consumer's code for one event type. Its handlers are the topics of a consumer |
//!
//! A publish call is one of three kinds, in this order of priority:
//!
//! 1. A *suspect*, which is sent while nothing else is in flight. A connection suspect may be what breaks the
//!    connection, and a crash suspect may be what crashes the relay. Suspects and other events take *turns*.
//! 2. A *probe*, which sends one event to a paused topic to see whether the topic has recovered.
//! 3. An ordinary batch, with events of the aggregates that the queue has ready.
//!
//! A crash suspect takes several steps:
//!
//! 1. `start_suspect` begins *draining*, which stops all other publishing.
//! 2. `poll` waits until nothing is in flight, and asks for a lock that keeps other routes from doing the same.
//! 3. `on_crash_isolation_locked` asks for a *crash marker*: a crash that is stored against the event in advance.
//! 4. `on_crash_marker_written` publishes the event.
//! 5. `on_published` lets other events go on. Storing the event's outcome clears the marker.
//!
//! | Module | Decides |
//! |---|---|
//! | [`calls`], [`requests`], [`capacity`] | How many calls may be in flight |
//! | [`slots`], [`slow_handlers`], [`offers`] | How many of them each topic gets, and for which events |
//! | [`batcher`], [`groups`], [`holds`] | Which events share a call, and which must wait for their topic |
//! | [`outcomes`], [`action`] | What a failure means for its event, its topic and the destination |
//! | [`evidence`], [`failing_topics`] | Which of those is at fault, if the error does not say |
//! | [`destination`], [`breaker`], [`health_check`], [`outages`] | Whether the destination is down |
//! | [`streak`] | Whether the failures point to this relay, and not to one bad event |
//! | [`topics`], [`probe_schedule`], [`probes`] | Which topics are paused, and when and how to probe them |
//! | [`isolation`], [`turns`] | How and when a suspect is sent |
//! | [`hints`], [`trace`] | Nothing: they query the publisher safely, and log outcomes |

mod action;
mod batcher;
mod breaker;
mod calls;
mod capacity;
mod destination;
mod evidence;
mod failing_topics;
mod groups;
mod health_check;
mod hints;
mod holds;
mod isolation;
mod offers;
mod outages;
mod outcomes;
mod probe_schedule;
mod probes;
mod requests;
mod slots;
mod slow_handlers;
mod streak;
mod topics;
mod trace;
mod turns;

use std::sync::Arc;

use outbox_core::{Buckets, Capabilities, Condition, PublishError, Publisher, WriteBack};
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;

use self::action::action_if_unpublishable;
use self::batcher::Batcher;
use self::calls::Calls;
use self::destination::SILENT_AFTER;
pub(super) use self::destination::{Destination, IfSilent};
use self::evidence::Evidence;
use self::holds::Holds;
use self::isolation::{CrashSuspect, Isolation, Step};
use self::outcomes::OutcomeHandler;
use self::probes::{LoneProbe, Probes};
use self::topics::{PausedTopics, TopicKind};
use self::turns::{Side, Turns, Waiting};
use super::command::{Command, LeaseGrant, MarkerResult, PauseKind, Published, Purpose, StoreAction};
use super::context::Context;
use super::event::BoxedEvent;
use super::health::Health;
use super::window::InFlight;
use crate::telemetry::{DestinationState, Gauges};

/// Takes events from the queue, and produces publish commands and the actions for the completion stage.
#[derive(Debug)]
pub(super) struct Dispatch<'a> {
    /// Used only for its pure methods. The executor makes the publish calls.
    publisher: &'a dyn Publisher,
    capabilities: Capabilities,
    destination: &'a mut Destination,
    paused_topics: PausedTopics,
    evidence: Evidence,
    calls: Calls,
    batcher: Batcher<'a>,
    isolation: Isolation,
    turns: Turns,
    commands: Vec<Command>,
    store_actions: Vec<(InFlight, StoreAction)>,
}

impl<'a> Dispatch<'a> {
    /// Creates the stage for a new lease. `destination` outlives leases, and keeps what earlier ones have learnt.
    pub(super) fn new(cx: &Context<'_>, publisher: &'a dyn Publisher, destination: &'a mut Destination) -> Self {
        // A health check that the previous owner left unfinished must be repeated.
        destination.hand_over(cx.now);

        let capabilities = publisher.capabilities();
        cx.reporter.set_has_handlers(capabilities.topics_are_handlers);

        // If the process serves many outboxes, the acknowledgements of each are evidence for all.
        let acks = match cx.quota.shared_route() {
            Some(route) => Arc::clone(&route.acks),
            None => Arc::default(),
        };

        Self {
            publisher,
            capabilities,
            destination,
            paused_topics: PausedTopics::new(cx.config.probe_max, TopicKind::of(capabilities)),
            evidence: Evidence::new(cx.config, acks, cx.now),
            calls: Calls::new(cx, capabilities),
            batcher: Batcher::new(publisher, capabilities),
            isolation: Isolation::new(),
            turns: Turns::new(cx.config.window),
            commands: Vec::new(),
            store_actions: Vec::new(),
        }
    }

    /// Takes the commands that the executor must run.
    pub(super) fn take_commands(&mut self) -> impl Iterator<Item = Command> {
        self.commands.drain(..)
    }

    /// Takes what the completion stage must store.
    pub(super) fn take_store_actions(&mut self) -> impl Iterator<Item = (InFlight, StoreAction)> {
        self.store_actions.drain(..)
    }

    pub(super) fn calls_in_flight(&self) -> usize {
        self.calls.in_flight()
    }

    pub(super) fn is_isolating(&self) -> bool {
        self.isolation.is_isolating()
    }

    pub(super) fn is_isolating_crash(&self) -> bool {
        self.isolation.is_isolating_crash()
    }

    pub(super) fn has_paused_topics(&self) -> bool {
        !self.paused_topics.is_empty()
    }

    /// Whether both the lease and the circuit breaker allow publishing.
    pub(super) fn may_publish(&self, grant: LeaseGrant) -> bool {
        grant.may_publish && self.destination.breaker.is_closed()
    }

    /// The buckets whose events may be published now.
    fn publishable_buckets(&self, grant: LeaseGrant) -> Buckets {
        if self.may_publish(grant) { grant.buckets } else { Buckets::NONE }
    }

    /// The write-back that undoes the crash marker of the suspect that is being tested, if there is one.
    pub(super) fn crash_marker_undo(&self) -> Option<&WriteBack> {
        self.isolation.crash_marker_undo()
    }

    /// When the stage must be polled again, even if no response arrives.
    pub(super) fn deadlines(&self, now: Instant) -> [Option<Instant>; 5] {
        let health_check_due = self.destination.deadline();
        let probe_due = self.paused_topics.next_due(now);
        let turn_ends = self.turns.next_due();
        let topic_counts_as_hanging = self.calls.slots().and_then(|slots| slots.next_stall(now));
        let throttling_ends = self.calls.no_request_before();

        [health_check_due, probe_due, turn_ends, topic_counts_as_hanging, throttling_ends]
    }

    /// Starts a health check of the destination, if the circuit breaker needs one or `extra` asks for one.
    pub(super) fn poll_health_check(&mut self, extra: ExtraChecks, now: Instant) {
        let policy = self.policy_for_silence(extra, now);

        let has_begun = self.destination.try_begin_check(policy, now);
        if has_begun {
            self.commands.push(Command::CheckHealth);
        }
    }

    /// Decides whether the destination is checked now if it is *silent*: has not failed, but not responded lately.
    fn policy_for_silence(&self, extra: ExtraChecks, now: Instant) -> IfSilent {
        let is_idle = self.calls.in_flight() == 0;

        // Only a broker's calls count as hanging. Handlers and webhooks may be slow, and a check would wait behind
        // their requests.
        let is_hanging =
            !is_idle && self.calls.is_destination_a_broker() && now - self.calls.busy_since() >= SILENT_AFTER;

        if (is_idle && extra.while_idle) || (is_hanging && extra.while_call_hangs) {
            IfSilent::Check
        } else {
            IfSilent::Wait
        }
    }

    /// Returns what this relay knows about its ability to deliver. If it has a fault, the route may leave its events to
    /// another relay.
    pub(super) fn health(&self, now: Instant) -> Health {
        let mut health = self.destination.health(now);
        if health.fault.is_none() {
            let streak = &self.destination.streak;
            health.fault =
                streak.topic_fault(&self.paused_topics).or_else(|| streak.handler_fault(&self.paused_topics));
        }
        health
    }

    /// Starts the publish calls that are possible now.
    ///
    /// A crash suspect waits until `are_acks_deleted`, which means that the rows of all acknowledged events are gone.
    /// Until then, the previous suspect still has its crash marker, so a crash would count against both events.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>, grant: LeaseGrant, are_acks_deleted: bool) {
        self.start_calls(cx, grant);

        if self.calls.in_flight() == 0 && are_acks_deleted {
            self.commands.extend(self.isolation.on_drained());
        }
    }

    /// Starts calls until a limit is reached, or nothing is left to send.
    fn start_calls(&mut self, cx: &mut Context<'_>, grant: LeaseGrant) {
        while self.can_start_call(cx, grant) {
            if let Some(limit) = self.calls.process_wide_limit() {
                // The total must include the requests that this loop has started.
                self.report_requests_to_other_outboxes(cx);
                if cx.quota.requests_of_all_outboxes().is_some_and(|total| total >= limit) {
                    return;
                }
            }

            let next = self.start_next_call(cx, grant);
            if next == Next::Wait {
                return;
            }
        }
    }

    /// Whether this outbox's own state and limits allow another call.
    fn can_start_call(&self, cx: &Context<'_>, grant: LeaseGrant) -> bool {
        self.may_publish(grant)
            && !self.is_isolating()
            && self.calls.has_capacity(cx.now)
            && cx.window.free_events() > 0
    }

    /// Tries to start one call: a suspect, a probe or an ordinary batch.
    fn start_next_call(&mut self, cx: &mut Context<'_>, grant: LeaseGrant) -> Next {
        // Wake the events that wait for a slot which is now free, so that this call finds them.
        let can_wake_more = self.calls.wake_events_for_free_slots(cx);

        // A suspect needs a moment with no call in flight, so probes that may hang become rarer while it waits.
        if has_suspect(cx) {
            self.paused_topics.record_isolation_wait(cx.now);
        }

        let side = self.turns.update(waiting_events(cx), self.calls.in_flight(), cx.now);
        if side == Side::Suspects {
            return self.start_suspect(cx, grant);
        }

        if let Some(kind) = self.paused_topics.due_probe(cx.now) {
            self.start_probes(cx, grant, kind);
            return Next::Continue;
        }

        let holds = Holds::new(self.publisher, &self.paused_topics, &self.evidence, &self.calls);
        let batch = self.batcher.take(cx, &self.calls, &holds);
        if !batch.is_empty() {
            self.turns.record_others_sent(batch.len());
            self.admit_and_send(cx, grant, batch, Purpose::Ordinary);
            return Next::Continue;
        }

        // Events that are ready were left behind only because too many are in flight.
        if cx.queue.has_ready() {
            return Next::Wait;
        }

        // Any event that was woken has met another hold, but the next one may not.
        if can_wake_more { Next::Continue } else { Next::Wait }
    }

    /// Sends a connection suspect, or else begins to isolate a crash suspect. Either must wait until no other call is
    /// in flight.
    fn start_suspect(&mut self, cx: &mut Context<'_>, grant: LeaseGrant) -> Next {
        if self.calls.in_flight() > 0 {
            return Next::Wait;
        }

        if cx.queue.has_connection_suspect() {
            self.send_connection_suspect(cx, grant);
            return Next::Continue;
        }

        // The suspect is a crash suspect. It is taken from the queue later, once the lock is held.
        self.isolation.begin_draining(None);
        Next::Wait
    }

    /// Sends the next connection suspect. If none can be taken, all now wait for their paused topics, so the next round
    /// of `start_calls` finds none.
    fn send_connection_suspect(&mut self, cx: &mut Context<'_>, grant: LeaseGrant) {
        let holds = Holds::new(self.publisher, &self.paused_topics, &self.evidence, &self.calls);
        let Some(suspect) = cx.queue.take_connection_suspect(cx.now, |event| holds.paused_topic(event)) else { return };

        self.isolation.begin_connection_suspect(cx.now);
        self.admit_and_send(cx, grant, vec![suspect], Purpose::ConnectionSuspect);
    }

    /// Probes the due topics with this kind of pause: many in one call, and at most one more in a call of its own.
    fn start_probes(&mut self, cx: &mut Context<'_>, grant: LeaseGrant, kind: PauseKind) {
        let Probes { batch, topics, lone } = Probes::take(cx, &mut self.paused_topics, &self.calls, kind);

        if let Some(probe) = lone {
            self.start_lone_probe(cx, grant, kind, probe);
        }

        // These events have left the queue, so they are sent even if the lone probe has begun draining. It waits for
        // this call like for any other.
        if !batch.is_empty() {
            self.paused_topics.begin_call(kind, cx.now);
            self.admit_and_send(cx, grant, batch, Purpose::TopicProbe { kind, topics });
        }
    }

    /// Sends a probe in a call of its own, or begins to isolate its event if that is a crash suspect.
    fn start_lone_probe(&mut self, cx: &mut Context<'_>, grant: LeaseGrant, kind: PauseKind, probe: LoneProbe) {
        let LoneProbe { topic, event } = probe;
        let purpose = Purpose::TopicProbe { kind, topics: vec![topic] };
        self.paused_topics.begin_call(kind, cx.now);

        if cx.queue.is_crash_suspect(&event) {
            // As for a suspect that waits in the queue, probes that may hang become rarer.
            self.paused_topics.record_isolation_wait(cx.now);
            self.isolation.begin_draining(Some(CrashSuspect { in_flight: cx.window.admit(event), purpose }));
        } else {
            self.admit_and_send(cx, grant, vec![event], purpose);
        }
    }

    /// Counts events as in flight and sends them. Those that can never be published fail permanently instead.
    fn admit_and_send(&mut self, cx: &mut Context<'_>, grant: LeaseGrant, events: Vec<BoxedEvent>, purpose: Purpose) {
        let mut batch = Vec::with_capacity(events.len());
        for event in events {
            let in_flight = cx.window.admit(event);
            match action_if_unpublishable(&in_flight.event) {
                Some(action) => self.store_actions.push((in_flight, action)),
                None => batch.push(in_flight),
            }
        }

        if batch.is_empty() {
            self.end_isolation_or_probes(cx, &purpose);
        } else {
            self.send(cx, grant, batch, purpose);
        }
    }

    /// Issues the command for one publish call.
    fn send(&mut self, cx: &Context<'_>, grant: LeaseGrant, mut batch: Vec<InFlight>, purpose: Purpose) {
        let call_number = self.evidence.begin_call();
        for InFlight { event, .. } in &mut batch {
            event.envelope.attempt = event.attempts.saturating_add(1);
            event.call.number = call_number;
            // Decide now whether a timeout would use an attempt. Evidence that arrives during the call must not count.
            event.call.blame_on_failure = self.evidence.would_blame(event.id(), cx.now);
        }

        self.calls.record_start(self.publisher, &mut batch, cx.now);
        self.commands.push(Command::Publish { batch, purpose, lease_expires: grant.expires });
    }

    /// Chooses a crash suspect and asks for its crash marker, now that this route holds the lock.
    pub(super) fn on_crash_isolation_locked(
        &mut self,
        cx: &mut Context<'_>,
        grant: LeaseGrant,
        lock: OwnedMutexGuard<()>,
    ) {
        // If the suspect also probes a topic, `start_lone_probe` has taken it from the queue already.
        let preselected = self.isolation.take_preselected();
        let Some(suspect) = preselected.or_else(|| self.take_crash_suspect(cx, grant)) else {
            self.isolation.end_crash_isolation();
            return;
        };

        let publishable = self.publishable_buckets(grant);
        let step = self.isolation.on_locked(cx, publishable, lock, suspect);
        self.continue_crash_isolation(cx, grant, step);
    }

    fn take_crash_suspect(&self, cx: &mut Context<'_>, grant: LeaseGrant) -> Option<CrashSuspect> {
        if !self.may_publish(grant) || cx.window.free_events() == 0 {
            return None;
        }

        let holds = Holds::new(self.publisher, &self.paused_topics, &self.evidence, &self.calls);
        let event = cx.queue.take_crash_suspect(cx.now, |event| holds.paused_topic(event))?;

        let purpose =
            if event.suspicion.is_connection_suspect() { Purpose::ConnectionSuspect } else { Purpose::Ordinary };
        Some(CrashSuspect { in_flight: cx.window.admit(event), purpose })
    }

    /// Publishes the crash suspect if its crash marker has been stored.
    pub(super) fn on_crash_marker_written(&mut self, cx: &mut Context<'_>, grant: LeaseGrant, marker: MarkerResult) {
        let publishable = self.publishable_buckets(grant);
        let step = self.isolation.on_marker_written(cx, publishable, marker);
        self.continue_crash_isolation(cx, grant, step);
    }

    fn continue_crash_isolation(&mut self, cx: &mut Context<'_>, grant: LeaseGrant, step: Step) {
        match step {
            Step::WriteMarker(CrashSuspect { in_flight, purpose }) => {
                self.store_actions.push((in_flight, StoreAction::WriteCrashMarker(purpose)));
            }
            Step::Publish(CrashSuspect { in_flight, purpose }) => self.send(cx, grant, vec![in_flight], purpose),
            Step::SkipCall(purpose) => self.end_isolation_or_probes(cx, &purpose),
            Step::StoreAndSkipCall(CrashSuspect { in_flight, purpose }, action) => {
                self.store_actions.push((in_flight, action));
                self.end_isolation_or_probes(cx, &purpose);
            }
        }
    }

    /// Handles the result of a publish call.
    pub(super) fn on_published(
        &mut self,
        cx: &mut Context<'_>,
        mut batch: Vec<InFlight>,
        purpose: &Purpose,
        result: Published,
    ) {
        // The call stops counting as in flight now, but keeps its topic's slot until its outcomes have been handled.
        // They may lower the topic's limit or pause it, which decides whether the slot can go to another event.
        let call = self.calls.record_response(&mut batch, &result);

        if let Some(suspect) = batch.iter().find(|in_flight| in_flight.event.has_crash_marker) {
            self.isolation.end_crash_isolation();

            let was_sent = !matches!(result, Published::LeaseExpired);
            if was_sent {
                isolation::record_survival(cx, &suspect.event, self.publisher, self.capabilities);
            }
        }

        match result {
            Published::Outcomes(outcomes) => self.outcome_handler().on_outcomes(cx, batch, purpose, outcomes),
            Published::Panicked(panic) => self.outcome_handler().on_panic(cx, batch, &panic),
            Published::LeaseExpired => {
                for in_flight in batch {
                    self.outcome_handler().requeue(cx, in_flight);
                }
            }
        }

        self.calls.release(cx, call, &self.paused_topics);
        self.end_isolation_or_probes(cx, purpose);
    }

    fn outcome_handler(&mut self) -> OutcomeHandler<'_> {
        OutcomeHandler {
            publisher: self.publisher,
            capabilities: self.capabilities,
            destination: self.destination,
            paused_topics: &mut self.paused_topics,
            evidence: &mut self.evidence,
            calls: &mut self.calls,
            isolation: &mut self.isolation,
            store_actions: &mut self.store_actions,
        }
    }

    /// Ends the isolation or the probes that a batch served, whether or not it was sent.
    fn end_isolation_or_probes(&mut self, cx: &mut Context<'_>, purpose: &Purpose) {
        match purpose {
            Purpose::Ordinary => {}
            Purpose::ConnectionSuspect => {
                if let Some(took) = self.isolation.end_connection_suspect(cx.now) {
                    self.turns.record_suspect_duration(took);
                }
            }
            Purpose::TopicProbe { kind, topics } => self.paused_topics.end_call(*kind, topics, cx.now, || cx.rng.f64()),
        }
    }

    /// Handles the result of a health check.
    pub(super) fn on_health_checked(&mut self, cx: &mut Context<'_>, result: Result<(), PublishError>) {
        let is_healthy = result.is_ok();

        // Ask first, because recording the result changes the breaker's state.
        let was_for_breaker = self.destination.breaker_awaits_check();
        self.destination.record_check(result, cx.now, cx.rng.f64());

        // A connection suspect may have opened the breaker. The check shows whether it or the destination was at fault.
        if was_for_breaker && let Some(suspect) = self.isolation.take_awaiting_health_check() {
            self.outcome_handler().judge_connection_suspect(cx, suspect, is_healthy);
        }
    }

    /// The route's condition, which each lease renewal stores for operators.
    pub(super) fn condition(&self, cx: &Context<'_>) -> Condition {
        let destination = &self.destination;
        Condition {
            database_error: cx.reporter.store_error(),
            breaker: destination.is_known().then(|| destination.breaker.state()),
            destination_seconds: destination.time_in_state(cx.now).as_secs(),
            destination_error: destination.error().map(PublishError::report),
            paused_topics: self.paused_topics.len() as u64,
            paused_topic: self.paused_topics.first_reason(),
            // Only a relay without a lease can have routes that differ from the active ones.
            difference: None,
            // The event loop fills this in, because it owns the listener for commits.
            listener_up: None,
        }
    }

    /// Whether topics are paused, and only because this consumer has no handler for their event types yet. That happens
    /// during a deploy, when only the new version has one.
    pub(super) fn awaits_handler(&self) -> bool {
        self.paused_topics.all_await_handler()
    }

    /// Describes each paused topic and the reason for its pause.
    pub(super) fn paused_topic_reasons(&self) -> impl Iterator<Item = String> {
        self.paused_topics.reasons()
    }

    /// Tells the other outboxes of the process how many requests this one has in flight.
    pub(super) fn report_requests_to_other_outboxes(&self, cx: &mut Context<'_>) {
        cx.quota.record_requests(self.calls.in_flight());
    }

    /// Stops reporting the destination's outage if no event is left whose acknowledgement could end it.
    pub(super) fn clear_outage_if_empty(&mut self, cx: &Context<'_>) {
        if cx.queue.is_empty() && cx.window.active_events() == 0 {
            self.destination.clear_outage(cx.now);
        }
    }

    /// Updates the route's status and gauges.
    pub(super) fn report(&self, cx: &Context<'_>) {
        let state = match (self.destination.error(), self.paused_topics.first_reason()) {
            (None, Some(reason)) => DestinationState::TopicsPaused(self.paused_topics.len(), reason),
            _ => self.destination.state(),
        };
        cx.reporter.set_destination(state, self.awaits_handler());

        Gauges::set(&cx.reporter.gauges.paused_topics, self.paused_topics.len());
        cx.reporter.gauges.set_breaker(self.destination.breaker.state(), self.destination.error().is_some());
    }
}

fn has_suspect(cx: &Context<'_>) -> bool {
    cx.queue.has_connection_suspect() || cx.queue.has_crash_suspect()
}

/// Which kinds of events the queue has to send. If it has both, they take turns.
fn waiting_events(cx: &Context<'_>) -> Waiting {
    if !has_suspect(cx) {
        Waiting::NoSuspects
    } else if cx.queue.has_ready() {
        Waiting::SuspectsAndOthers
    } else {
        Waiting::OnlySuspects
    }
}

/// When to check the health of a destination that has not failed, but has not responded for a while.
#[derive(Debug, Clone, Copy)]
pub(super) struct ExtraChecks {
    /// While no call is in flight. The result decides which relay gets the events.
    pub(super) while_idle: bool,
    /// While a call hangs. That is worthwhile only if another relay could take over.
    pub(super) while_call_hangs: bool,
}

/// What [`Dispatch::poll`] does after it has tried to start a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Next {
    /// Try to start another call.
    Continue,
    /// Nothing more can start until a response arrives or a deadline passes.
    Wait,
}
