//! The dispatch stage: takes events from the queue, starts publish calls and acts on their results.
//!
//! The pipeline calls [`Dispatch::poll`] to start calls, and the `on_*` methods with their responses. The stage does no
//! I/O itself. It produces commands for the executor, and `StoreAction`s for the completion stage. With each
//! call it gets a `LeaseGrant`, which says whether the lease allows publishing.
//!
//! A publish call is one of three kinds, in this order of priority:
//!
//! 1. A *suspect*, which is sent while nothing else is in flight. A connection suspect may be what breaks the
//!    connection, and a crash suspect may be what crashes the relay.
//! 2. A *probe*, which sends one event to a paused topic to see whether the topic has recovered.
//! 3. An ordinary batch, with events of the aggregates that the queue has ready.
//!
//! A crash suspect takes several steps:
//!
//! 1. `start_suspect` stops all other publishing.
//! 2. `poll` waits until nothing is in flight, and asks for a lock that keeps other routes from doing the same.
//! 3. `on_crash_isolation_locked` asks for a *crash marker*: a crash that is stored against the event in advance.
//! 4. `on_crash_marker_written` publishes the event.
//! 5. `on_published` lets other events go on. Storing the event's outcome clears the marker.
//!
//! | Module | Decides |
//! |---|---|
//! | [`calls`], [`capacity`], [`slots`], [`offers`] | How many calls may be in flight, in total and for each topic |
//! | [`batcher`], [`groups`], [`holds`] | Which events share a call, and which must wait for their topic |
//! | [`outcomes`], [`action`], [`evidence`] | What a failure means for its event, its topic and the destination |
//! | [`destination`], [`breaker`], [`health_check`] | Whether the destination is down |
//! | [`streak`] | Whether the failures point to this relay, and not to one bad event |
//! | [`topics`] | Which topics are paused, and when to probe them |
//! | [`isolation`], [`turns`] | How and when a suspect is sent |
//! | [`hints`], [`trace`] | Nothing: they query the publisher safely, and log outcomes |

mod action;
mod batcher;
mod breaker;
mod calls;
mod capacity;
mod destination;
mod evidence;
mod groups;
mod health_check;
mod hints;
mod holds;
mod isolation;
mod offers;
mod outcomes;
mod slots;
mod streak;
mod topics;
mod trace;
mod turns;

use std::sync::Arc;

use outbox_core::{Capabilities, Condition, PublishError, Publisher, WriteBack};
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;

use self::action::unpublishable;
use self::batcher::Batcher;
use self::calls::Calls;
use self::destination::SILENT_AFTER;
pub(super) use self::destination::{Destination, IfSilent};
use self::evidence::Evidence;
use self::holds::Holds;
use self::isolation::{CrashSuspect, Isolation, Step};
use self::offers::Offers;
use self::outcomes::OutcomeHandler;
use self::topics::{MAX_PROBE_CALLS, PausedTopics, TopicKind};
use self::turns::{Side, Waiting};
use super::command::{Command, LeaseGrant, MarkerResult, PauseKind, Published, Purpose, StoreAction};
use super::context::Context;
use super::event::BoxedEvent;
use super::health::{Fault, FaultKind, Health};
use super::window::InFlight;
use crate::telemetry::{DestinationState, Gauges};

/// One call that probes paused topics takes at most the limit on events in flight divided by this. Even if all such
/// calls hang, half of that limit stays free.
const PROBE_WINDOW_DIVISOR: usize = 2 * MAX_PROBE_CALLS;

/// The maximum number of unresponsive topics that one publish call probes. A publisher may need a request for each.
const MAX_PROBED_TOPICS: usize = 32;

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
    commands: Vec<Command>,
    store_actions: Vec<(InFlight, StoreAction)>,
}

impl<'a> Dispatch<'a> {
    pub(super) fn new(cx: &Context<'_>, publisher: &'a dyn Publisher, destination: &'a mut Destination) -> Self {
        destination.hand_over(cx.now);
        let capabilities = publisher.capabilities();
        cx.reporter.set_has_handlers(capabilities.topics_are_handlers);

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
            isolation: Isolation::new(cx.config.window),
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
        self.limited_by_breaker(grant).may_publish
    }

    fn limited_by_breaker(&self, grant: LeaseGrant) -> LeaseGrant {
        grant.publishing_only_if(self.destination.breaker.is_closed())
    }

    /// The write-back that undoes the crash marker of the suspect that is being tested, if there is one.
    pub(super) fn crash_marker_undo(&self) -> Option<&WriteBack> {
        self.isolation.crash_marker_undo()
    }

    pub(super) fn deadlines(&self, now: Instant) -> [Option<Instant>; 5] {
        [
            self.destination.deadline(),
            self.paused_topics.next_due(now),
            self.isolation.turns.next_due(),
            self.calls.slots().and_then(|slots| slots.next_stall(now)),
            self.calls.no_request_before(),
        ]
    }

    /// Starts a health check of the destination, if the circuit breaker needs one or `extra` asks for one.
    pub(super) fn poll_health_check(&mut self, extra: ExtraChecks, now: Instant) {
        let wants_extra_check = if self.calls.in_flight() == 0 {
            extra.while_idle
        } else {
            // Only a broker's calls count as hanging. Handlers and webhooks may be slow, and a check would wait behind
            // their requests.
            let is_hanging = self.calls.is_destination_a_broker() && now - self.calls.busy_since() >= SILENT_AFTER;
            extra.while_call_hangs && is_hanging
        };

        let if_silent = if wants_extra_check { IfSilent::Check } else { IfSilent::Wait };
        let has_begun = self.destination.try_begin_check(if_silent, now);
        if has_begun {
            self.commands.push(Command::CheckHealth);
        }
    }

    /// Returns what this relay knows about its ability to deliver. If it has a fault, the route may leave its events to
    /// another relay.
    pub(super) fn health(&self, now: Instant) -> Health {
        let mut health = self.destination.health(now);
        if health.fault.is_none() {
            health.fault = self.topic_fault().or_else(|| self.handler_fault());
        }
        health
    }

    /// Returns a fault if topics are paused and no topic is known to work. If one works, the paused topics have a
    /// problem of their own, which another relay would have too.
    fn topic_fault(&self) -> Option<Fault> {
        let failures = &self.destination.failures;
        if !failures.rules_out_bad_event() || failures.has_working_topic(&self.paused_topics) {
            return None;
        }

        let cause = self.paused_topics.first_reason()?;
        Some(Fault { cause, kind: FaultKind::Refused, handler: None })
    }

    /// Returns a fault if one of a consumer's handlers is down, even if the others work.
    fn handler_fault(&self) -> Option<Fault> {
        self.destination.failures.handler_outages().iter().find_map(|outage| {
            let cause = self.paused_topics.reason(&outage.topic)?;
            Some(Fault { cause, kind: FaultKind::Refused, handler: Some(outage.clone()) })
        })
    }

    /// Starts the publish calls that are possible now.
    ///
    /// A crash suspect waits until `are_acks_deleted`, which means that the rows of all acknowledged events are gone.
    /// Until then, the previous suspect still has its crash marker, so a crash would count against both events.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>, grant: LeaseGrant, are_acks_deleted: bool) {
        self.start_calls(cx, grant);

        if self.isolation.is_draining() && self.calls.in_flight() == 0 && are_acks_deleted {
            self.isolation.begin_locking();
            self.commands.push(Command::LockCrashIsolation);
        }
    }

    /// Starts calls until a limit is reached, or nothing is left to send.
    fn start_calls(&mut self, cx: &mut Context<'_>, grant: LeaseGrant) {
        while self.may_publish(grant) && self.calls.has_capacity(cx.now) {
            if let Some(limit) = self.calls.process_wide_limit() {
                // The total must include the requests that this loop has started.
                self.share_request_count(cx);
                if cx.quota.requests_of_all_outboxes().is_some_and(|total| total >= limit) {
                    return;
                }
            }

            if self.is_isolating() || cx.window.free_events() == 0 {
                return;
            }

            let next = self.start_next_call(cx, grant);
            if next == Next::Wait {
                return;
            }
        }
    }

    /// Tries to start one call: a suspect, a probe or an ordinary batch.
    fn start_next_call(&mut self, cx: &mut Context<'_>, grant: LeaseGrant) -> Next {
        // Some events may wait because their topic had too many requests in flight. Wake those whose topic can take
        // another request, so that this call finds them.
        let offers = self.calls.offer_free_slots(cx);

        let waiting = waiting_events(cx);
        if waiting != Waiting::NoSuspects {
            self.paused_topics.record_isolation_wait(cx.now);
        }

        let side = self.isolation.turns.update(waiting, self.calls.in_flight(), cx.now);
        if side == Side::Suspects {
            return self.start_suspect(cx, grant);
        }

        if let Some(kind) = self.paused_topics.due_probe(cx.now) {
            self.start_probes(cx, grant, kind);
            return Next::Continue;
        }

        self.start_batch(cx, grant, offers)
    }

    /// Publishes an ordinary batch. `offers` says whether more events can be woken for the free requests of their
    /// topics.
    fn start_batch(&mut self, cx: &mut Context<'_>, grant: LeaseGrant, offers: Offers) -> Next {
        let holds = Holds::new(self.publisher, &self.paused_topics, &self.evidence, &self.calls);
        let batch = self.batcher.take(cx, &self.calls, &holds);
        if batch.is_empty() {
            // A woken event may have turned out to be unable to go, for example because its topic is paused. Another
            // round then wakes the next. If events are still ready, too many are in flight instead, and another round
            // would not help.
            let may_wake_another = offers == Offers::Remaining && !cx.queue.has_ready();
            return if may_wake_another { Next::Continue } else { Next::Wait };
        }

        self.isolation.turns.record_others_sent(batch.len());
        self.admit_and_send(cx, grant, batch, Purpose::Ordinary);
        Next::Continue
    }

    /// Sends a connection suspect, or else begins to isolate a crash suspect. Either must wait until no other call is
    /// in flight.
    fn start_suspect(&mut self, cx: &mut Context<'_>, grant: LeaseGrant) -> Next {
        if self.calls.in_flight() > 0 {
            return Next::Wait;
        }

        if !cx.queue.has_connection_suspect() {
            self.isolation.begin_draining();
            return Next::Continue;
        }

        // If no suspect can be taken, all of them now wait for their topics, so the next round finds none.
        let holds = Holds::new(self.publisher, &self.paused_topics, &self.evidence, &self.calls);
        if let Some(suspect) = cx.queue.take_connection_suspect(cx.now, |head| holds.paused_topic(head)) {
            self.isolation.begin_connection_suspect(cx.now);
            self.admit_and_send(cx, grant, vec![suspect], Purpose::ConnectionSuspect);
        }
        Next::Continue
    }

    /// Publishes one event to each due topic with this kind of pause, as far as one call allows.
    fn start_probes(&mut self, cx: &mut Context<'_>, grant: LeaseGrant, kind: PauseKind) {
        let max_probes = self.max_probes_per_call(cx, kind);
        let mut free_bytes = cx.config.max_batch_bytes.min(cx.config.window_bytes / PROBE_WINDOW_DIVISOR);

        let mut topics = Vec::new();
        let mut batch = Vec::new();
        while batch.len() < max_probes {
            let Some(topic) = self.paused_topics.begin_probe(kind, cx.now) else { break };
            let Some(head) = cx.queue.take_for_probe(&topic) else {
                // No queued event is left to probe the topic with, so resume it. If it still fails, its next event
                // pauses it again.
                self.paused_topics.resume(&topic);
                cx.queue.wake_paused(&topic, cx.now);
                continue;
            };

            let needs_own_call =
                cx.queue.is_crash_suspect(&head) || !head.suspicion.allows_batching() || head.bytes > free_bytes;
            if needs_own_call {
                self.probe_alone(cx, grant, kind, topic, head);
                break;
            }

            free_bytes -= head.bytes;
            topics.push(topic);
            batch.push(head);
        }

        // These events have left the queue, so they are sent even if `probe_alone` has begun to isolate a crash
        // suspect. That suspect waits for this call like for any other.
        if !batch.is_empty() {
            self.paused_topics.begin_call(kind, cx.now);
            self.admit_and_send(cx, grant, batch, Purpose::TopicProbe { kind, topics });
        }
    }

    /// How many topics one call may probe, with one event each.
    fn max_probes_per_call(&self, cx: &Context<'_>, kind: PauseKind) -> usize {
        let max_topics = match kind {
            // A broker that closes a channel over one refused event leaves the outcome of the others unknown.
            PauseKind::Refused => 1,
            // These topics share a call, because each call may run to its timeout.
            PauseKind::Unresponsive => MAX_PROBED_TOPICS,
        };

        let part_of_window = (cx.config.window / PROBE_WINDOW_DIVISOR).max(1);
        self.calls.max_events(cx, part_of_window.min(max_topics))
    }

    /// Probes a topic with an event that needs its own publish call.
    fn probe_alone(
        &mut self,
        cx: &mut Context<'_>,
        grant: LeaseGrant,
        kind: PauseKind,
        topic: Arc<str>,
        event: BoxedEvent,
    ) {
        let purpose = Purpose::TopicProbe { kind, topics: vec![topic] };
        self.paused_topics.begin_call(kind, cx.now);

        if cx.queue.is_crash_suspect(&event) {
            self.paused_topics.record_isolation_wait(cx.now);
            self.isolation.begin_draining_for(CrashSuspect { in_flight: cx.window.admit(event), purpose });
        } else {
            self.admit_and_send(cx, grant, vec![event], purpose);
        }
    }

    /// Counts events as in flight and sends them. Those that can never be published fail permanently instead.
    fn admit_and_send(&mut self, cx: &mut Context<'_>, grant: LeaseGrant, events: Vec<BoxedEvent>, purpose: Purpose) {
        let mut batch = Vec::with_capacity(events.len());
        for event in events {
            let in_flight = cx.window.admit(event);
            match unpublishable(&in_flight.event) {
                Some(action) => self.store_actions.push((in_flight, action)),
                None => batch.push(in_flight),
            }
        }

        if batch.is_empty() {
            self.finish_batch(cx, &purpose);
        } else {
            self.send(cx, grant, batch, purpose);
        }
    }

    /// Issues the command for one publish call.
    fn send(&mut self, cx: &Context<'_>, grant: LeaseGrant, mut batch: Vec<InFlight>, purpose: Purpose) {
        let call = self.evidence.begin_call();
        for InFlight { event, .. } in &mut batch {
            event.envelope.attempt = event.attempts.saturating_add(1);
            event.call.number = call;
            // Only what was known before the call may show that a timeout or similar is the event's own fault.
            event.call.blame_on_failure = self.evidence.would_blame(event.id(), cx.now);
        }

        self.calls.start(self.publisher, &mut batch, cx.now);
        self.commands.push(Command::Publish { batch, purpose, lease_expires: grant.expires });
    }

    /// Chooses a crash suspect and asks for its crash marker, now that this route holds the lock.
    pub(super) fn on_crash_isolation_locked(
        &mut self,
        cx: &mut Context<'_>,
        grant: LeaseGrant,
        lock: OwnedMutexGuard<()>,
    ) {
        let grant = self.limited_by_breaker(grant);

        // If the suspect also probes a topic, `probe_alone` has chosen it already.
        let chosen = self.isolation.take_chosen_suspect();
        let Some(suspect) = chosen.or_else(|| self.take_crash_suspect(cx, grant)) else {
            self.isolation.end_crash_isolation();
            return;
        };

        let step = self.isolation.on_locked(cx, grant, lock, suspect);
        self.continue_crash_isolation(cx, grant, step);
    }

    fn take_crash_suspect(&self, cx: &mut Context<'_>, grant: LeaseGrant) -> Option<CrashSuspect> {
        if !grant.may_publish || cx.window.free_events() == 0 {
            return None;
        }

        let holds = Holds::new(self.publisher, &self.paused_topics, &self.evidence, &self.calls);
        let event = cx.queue.take_crash_suspect(cx.now, |head| holds.paused_topic(head))?;

        let purpose =
            if event.suspicion.is_connection_suspect() { Purpose::ConnectionSuspect } else { Purpose::Ordinary };
        Some(CrashSuspect { in_flight: cx.window.admit(event), purpose })
    }

    /// Publishes the crash suspect if its crash marker has been stored.
    pub(super) fn on_crash_marker_written(&mut self, cx: &mut Context<'_>, grant: LeaseGrant, marker: MarkerResult) {
        let grant = self.limited_by_breaker(grant);

        let step = self.isolation.on_marker_written(cx, grant, marker);
        self.continue_crash_isolation(cx, grant, step);
    }

    fn continue_crash_isolation(&mut self, cx: &mut Context<'_>, grant: LeaseGrant, step: Step) {
        match step {
            Step::WriteMarker(CrashSuspect { in_flight, purpose }) => {
                self.store_actions.push((in_flight, StoreAction::WriteCrashMarker(purpose)));
            }
            Step::Publish(CrashSuspect { in_flight, purpose }) => self.send(cx, grant, vec![in_flight], purpose),
            Step::Cancel(purpose) => self.finish_batch(cx, &purpose),
            Step::StoreAndCancel(CrashSuspect { in_flight, purpose }, action) => {
                self.store_actions.push((in_flight, action));
                self.finish_batch(cx, &purpose);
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
        let call = self.calls.end(&mut batch, &result);

        // If this was a crash suspect, the relay has survived it. That counts only if the event was really sent.
        if let Some(suspect) = batch.iter().find(|in_flight| in_flight.event.has_crash_marker) {
            self.isolation.end_crash_isolation();
            if !matches!(result, Published::LeaseExpired) {
                isolation::clear_suspects_after(cx, &suspect.event, self.publisher, self.capabilities);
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
        self.finish_batch(cx, purpose);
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
    fn finish_batch(&mut self, cx: &mut Context<'_>, purpose: &Purpose) {
        match purpose {
            Purpose::Ordinary => {}
            Purpose::ConnectionSuspect => self.isolation.end_connection_suspect(cx.now),
            Purpose::TopicProbe { kind, topics } => self.paused_topics.end_call(*kind, topics, cx.now, || cx.rng.f64()),
        }
    }

    /// Handles the result of a health check. If a suspect has lost its acknowledgement although it was sent alone, the
    /// check that the breaker asked for also shows whether the suspect or the destination was at fault.
    pub(super) fn on_health_checked(&mut self, cx: &mut Context<'_>, result: Result<(), PublishError>) {
        let is_healthy = result.is_ok();
        let was_for_breaker = self.destination.breaker_awaits_check();
        self.destination.record_check(result, cx.now, cx.rng.f64());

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
    pub(super) fn share_request_count(&self, cx: &mut Context<'_>) {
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

/// Which kinds of events the queue has to send. If it has both, they take turns.
fn waiting_events(cx: &Context<'_>) -> Waiting {
    if !cx.queue.has_connection_suspect() && !cx.queue.has_crash_suspect() {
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
