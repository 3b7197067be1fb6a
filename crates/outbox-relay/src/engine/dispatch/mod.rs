//! The dispatch stage: takes events from the buffer, starts publish calls and acts on their results.
//!
//! The pipeline calls [`Dispatch::poll`] to start calls, and the `on_*` methods with their responses. This stage does
//! no I/O. It produces `Command`s, such as publish calls, for the executor to run, and `StoreAction`s for the
//! completion stage to write to the database. Each `LeaseGrant` that it gets says whether the lease allows publishing.
//!
//! A failure can pause one topic, or open the circuit breaker, which stops all publishing until a health check of the
//! destination passes. Two kinds of event are isolated:
//!
//! - A *connection suspect* may be what breaks the connection. If it fails again, a health check shows whether the
//!   event or the destination was at fault.
//! - A *crash suspect* may be what crashes the relay. The stage waits until nothing is in flight, takes a process-wide
//!   lock, stores a crash marker, and only then publishes it.
//!
//! On a consumer's route, each topic is the handler of one event type.
//!
//! This file only connects the parts, each of which answers one question:
//!
//! | Part | Question |
//! |---|---|
//! | [`schedule`] | What goes next? |
//! | [`limits`] | How much may be in flight? |
//! | [`outcomes`] | What is at fault: the event, its topic or the destination? |
//! | [`faults`] | Which topics are down, and is the destination? |

mod faults;
mod hints;
mod limits;
mod outcomes;
mod schedule;
mod sender;

use std::time::Duration;

use outbox_core::{Condition, ErrorKind, PublishError, Publisher, WriteBack};
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;

pub(super) use self::faults::Destination;
use self::faults::SILENT_AFTER;
use self::schedule::Scheduler;
use self::sender::Sender;
use super::command::{Command, LeaseGrant, MarkerResult, Published, Purpose, StoreAction};
use super::context::Context;
use super::health::Health;
use super::window::InFlight;
use crate::telemetry::{DestinationState, LiveGauges};

/// The target under which the parts of this stage log outcomes.
const LOG_TARGET: &str = "outbox_relay::engine::dispatch";

/// How often topics that no longer fail are forgotten.
const PRUNE_INTERVAL: Duration = Duration::from_secs(1);

/// Takes events from the buffer, and produces publish commands and the actions for the completion stage.
#[derive(Debug)]
pub(super) struct Dispatch<'a> {
    /// The state that all parts share: the calls in flight, the destination's health, the paused topics, and the
    /// commands and store actions that have yet to be taken.
    sender: Sender<'a>,
    scheduler: Scheduler,
    next_prune: Instant,
}

/// The situations in which a destination gets a health check although it has not failed, but has only been silent.
#[derive(Debug, Clone, Copy)]
pub(super) struct ExtraChecks {
    /// While no call is in flight. The result decides which relay gets the events.
    pub(super) while_idle: bool,
    /// While a call hangs. That is worthwhile only if another relay could take over.
    pub(super) while_call_hangs: bool,
}

impl<'a> Dispatch<'a> {
    /// Creates the stage for a new lease. `destination` outlives leases, and keeps what earlier ones have learnt.
    pub(super) fn new(cx: &mut Context<'_>, publisher: &'a dyn Publisher, destination: &'a mut Destination) -> Self {
        // This stage sends the health checks from now on.
        destination.hand_over(cx.now);

        let capabilities = publisher.capabilities();
        cx.reporter.set_has_handlers(capabilities.calls.has_handlers());
        let sender = Sender::new(cx, publisher, capabilities, destination);
        cx.buffer.set_retry_limits(sender.calls.retry_limits(cx));

        Self { sender, scheduler: Scheduler::new(cx), next_prune: cx.now }
    }

    /// Starts the publish calls that are possible now, and asks for the lock if a crash suspect is ready for it.
    ///
    /// `are_acks_deleted` means that the rows of all acknowledged events are gone, and their crash markers with them.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>, grant: LeaseGrant, are_acks_deleted: bool) {
        self.scheduler.start_calls(cx, &mut self.sender, grant);
        self.scheduler.crash_isolation.request_lock_if_drained(&mut self.sender, are_acks_deleted);

        if cx.now >= self.next_prune {
            self.next_prune = cx.now + PRUNE_INTERVAL;
            self.sender.topics.prune(|topic| cx.buffer.has_failed_events_of(topic), cx.now);
            self.sender.acks.prune();
        }
    }

    /// Starts a health check of the destination, if the circuit breaker needs one. `extra` says when a destination
    /// that has merely been silent is checked too.
    pub(super) fn poll_health_check(&mut self, extra: ExtraChecks, now: Instant) {
        // Only a broker's calls count as hanging. Webhooks and handlers may be slow, and a check would wait behind them.
        let calls = &self.sender.calls;
        let is_hanging = calls.has_batches() && now - calls.busy_since >= SILENT_AFTER;
        let wants_check = if calls.in_flight == 0 { extra.while_idle } else { extra.while_call_hangs && is_hanging };

        let has_begun = self.sender.destination.try_begin_check(wants_check, now);
        if has_begun {
            self.sender.commands.push(Command::CheckHealth);
        }
    }

    /// Takes the commands that the executor must run.
    pub(super) fn take_commands(&mut self) -> impl Iterator<Item = Command> {
        self.sender.commands.drain(..)
    }

    /// Takes what the completion stage must store.
    pub(super) fn take_store_actions(&mut self) -> impl Iterator<Item = (InFlight, StoreAction)> {
        self.sender.store_actions.drain(..)
    }

    /// When the stage must be polled again, even if no response arrives.
    pub(super) fn deadlines(&self, now: Instant) -> [Option<Instant>; 5] {
        let Sender { destination, topics, calls, .. } = &self.sender;

        let health_check_due = destination.deadline();
        let paused_topic_due = topics.probes.next_due(now);
        // Suspects take turns with the other events, so that neither starves.
        let turn_ends_at = self.scheduler.turns.next_due();
        let topic_stalls_at = calls.slots.as_ref().and_then(|slots| slots.next_stall(now));
        let throttling_ends_at = calls.not_before;

        [health_check_due, paused_topic_due, turn_ends_at, topic_stalls_at, throttling_ends_at]
    }
}

/// Responses to the stage's commands.
impl Dispatch<'_> {
    /// Handles the result of a publish call. `purpose` says whether the call also tested a connection suspect or
    /// paused topics.
    pub(super) fn on_published(
        &mut self,
        cx: &mut Context<'_>,
        mut batch: Vec<InFlight>,
        purpose: &Purpose,
        result: Published,
    ) {
        let sender = &mut self.sender;

        // The call no longer counts as in flight, but keeps its place in its topic's concurrency limit.
        let ended_call = sender.calls.record_response(&mut batch, &result, cx.now);

        self.scheduler.crash_isolation.on_published(cx, sender, &batch, &result);
        outcomes::handle(cx, sender, batch, purpose, result);

        // The outcomes may have paused the topic or lowered its concurrency limit. Only now is it known whether another
        // call to that topic may take this one's place.
        sender.calls.release(cx, ended_call, &sender.topics);

        // Let other calls start after a connection suspect, or schedule the next test of the paused topics.
        sender.end_purpose(cx, purpose);
    }

    /// Handles the result of a health check.
    pub(super) fn on_health_checked(&mut self, cx: &mut Context<'_>, result: Result<(), PublishError>) {
        let is_healthy = result.is_ok();

        // Ask first, because recording the result changes the breaker's state.
        let is_recovery_check = self.sender.destination.is_checking_recovery();
        let jitter = cx.rng.f64();
        self.sender.destination.record_check(result, cx.now, jitter);

        // If a connection suspect has opened the breaker, this check shows whether it was at fault.
        if is_recovery_check {
            outcomes::judge_connection_suspect(cx, &mut self.sender, is_healthy);
        }
    }

    /// Asks for a suspect's crash marker. The lock ensures that only one route at a time isolates a crash suspect.
    pub(super) fn on_crash_isolation_locked(
        &mut self,
        cx: &mut Context<'_>,
        grant: LeaseGrant,
        lock: OwnedMutexGuard<()>,
    ) {
        self.scheduler.crash_isolation.on_locked(cx, &mut self.sender, grant, lock);
    }

    /// Publishes the crash suspect if its crash marker has been stored.
    pub(super) fn on_crash_marker_written(&mut self, cx: &mut Context<'_>, grant: LeaseGrant, marker: MarkerResult) {
        self.scheduler.crash_isolation.on_marker_written(cx, &mut self.sender, grant, marker);
    }
}

/// The stage's state, as the pipeline needs it.
impl Dispatch<'_> {
    pub(super) fn calls_in_flight(&self) -> usize {
        self.sender.calls.in_flight
    }

    /// Whether both the lease and the circuit breaker allow publishing.
    pub(super) fn may_publish(&self, grant: LeaseGrant) -> bool {
        self.sender.may_publish(grant)
    }

    pub(super) fn has_paused_topics(&self) -> bool {
        self.sender.topics.reported_count() > 0
    }

    pub(super) fn is_isolating(&self) -> bool {
        self.sender.is_sending_connection_suspect() || self.is_isolating_crash()
    }

    pub(super) fn is_isolating_crash(&self) -> bool {
        self.scheduler.crash_isolation.is_active()
    }

    /// The write that undoes the crash marker of the suspect that is being isolated, if there is one.
    pub(super) fn crash_marker_undo(&self) -> Option<&WriteBack> {
        self.scheduler.crash_isolation.marker_undo()
    }

    /// Returns what this relay knows about its ability to deliver. If it has a fault, the route may leave its events to
    /// another relay.
    pub(super) fn health(&self, now: Instant) -> Health {
        let Sender { destination, topics, .. } = &self.sender;
        let mut health = destination.health(now);

        // Even if the destination as a whole works, the paused topics may show a fault of this relay.
        if health.fault.is_none() {
            health.fault = destination.history.fault_shown_by(topics);
        }

        health
    }
}

/// Reports.
impl Dispatch<'_> {
    /// The route's condition, which each lease renewal stores for operators.
    pub(super) fn condition(&self, cx: &Context<'_>) -> Condition {
        let destination = &self.sender.destination;

        Condition {
            database_error: cx.reporter.store_error(),
            breaker: destination.has_any_result().then(|| destination.breaker.state()),
            destination_seconds: destination.time_in_state(cx.now).as_secs(),
            destination_error: destination.outage_error().map(PublishError::report),
            paused_topics: self.paused_topic_count() as u64,
            paused_topic: self.paused_topic_reasons().next(),
            // This would name a mismatch with the other relays' route configuration. A relay that has one gets no
            // lease, and this stage exists only under a lease.
            difference: None,
            // The event loop fills this in, because it owns the listener for commits.
            listener_up: None,
        }
    }

    /// Describes each paused topic and the reason for its pause.
    pub(super) fn paused_topic_reasons(&self) -> impl Iterator<Item = String> {
        self.sender.topics.reasons().take(self.paused_topic_count())
    }

    /// A pause that is reported as an outage of the whole destination is not reported a second time.
    fn paused_topic_count(&self) -> usize {
        let Sender { destination, topics, calls, .. } = &self.sender;
        let is_throttled = destination.outage_error().is_some_and(|error| error.kind() == ErrorKind::Throttled);
        if is_throttled && calls.are_requests() { 0 } else { topics.reported_count() }
    }

    /// Stops reporting the destination's outage if no event is left whose acknowledgement could end it soon. Blocked
    /// events and stored retries do not count.
    pub(super) fn clear_outage_if_idle(&mut self, cx: &Context<'_>) {
        if !self.sender.destination.has_outage() || cx.window.active_events() > 0 {
            return;
        }

        if cx.buffer.is_empty() || (!self.has_paused_topics() && cx.buffer.is_idle(cx.now)) {
            self.sender.destination.clear_outage(cx.now);
        }
    }

    /// Updates the route's status and gauges.
    pub(super) fn report(&self, cx: &Context<'_>) {
        let destination = &self.sender.destination;

        // An outage of the whole destination outranks paused topics.
        let state = match self.paused_topic_reasons().next() {
            Some(reason) if !destination.has_outage() => {
                DestinationState::TopicsPaused(self.paused_topic_count(), reason)
            }
            _ => destination.state(),
        };
        cx.reporter.set_destination(state);

        let gauges = &cx.reporter.gauges;
        LiveGauges::set(&gauges.paused_topics, self.paused_topic_count());
        gauges.set_breaker(destination.breaker.state(), destination.has_outage());
    }
}
