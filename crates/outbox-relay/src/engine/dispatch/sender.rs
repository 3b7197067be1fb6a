//! Sends batches of events, and holds what the dispatch stage knows about the destination and its calls.
//!
//! Nothing here does I/O. Sending a batch only adds a command for the executor, and storing something about an event
//! only adds an action for the completion stage.
//!
//! Each call has a `Purpose`. Besides delivering events, it may probe paused topics or isolate a connection suspect.

use std::sync::Arc;
use std::time::Duration;

use outbox_core::{Capabilities, Claimed, ErrorKind, PublishError, Publisher, RetryWait};
use tokio::time::Instant;

use super::faults::{Destination, Topics};
use super::hints;
use super::limits::Calls;
use crate::engine::acks::Acks;
use crate::engine::buffer::State;
use crate::engine::command::{Command, Failure, LeaseGrant, Purpose, StoreAction, Verdict};
use crate::engine::context::Context;
use crate::engine::event::{BoxedEvent, Event, MAX_CRASHES};
use crate::engine::failure::Evidence;
use crate::engine::window::InFlight;

/// The publish calls of one lease. The code that starts calls and the code that handles their outcomes share this.
#[derive(Debug)]
pub(super) struct Sender<'a> {
    /// Used only for its pure methods. The executor makes the publish calls.
    pub(super) publisher: &'a dyn Publisher,
    pub(super) capabilities: Capabilities,
    /// The health of the destination as a whole, with its circuit breaker.
    pub(super) destination: &'a mut Destination,
    pub(super) topics: Topics,
    /// The recent acknowledgements, which show whether a failure such as a timeout is its event's own.
    pub(super) acks: Arc<Acks>,
    /// The calls in flight, and the limits on their number.
    pub(super) calls: Calls,

    /// How long the last connection suspect was in flight.
    pub(super) last_suspect_took: Duration,
    /// When the connection suspect in flight was sent. No other call may start while this is set.
    suspect_sent_at: Option<Instant>,
    /// A connection suspect that has failed, and waits for a health check to show whether that was its fault.
    pub(super) suspect_awaiting_check: Option<InFlight>,

    pub(super) commands: Vec<Command>,
    pub(super) store_actions: Vec<(InFlight, StoreAction)>,
}

impl<'a> Sender<'a> {
    pub(super) fn new(
        cx: &Context<'_>,
        publisher: &'a dyn Publisher,
        capabilities: Capabilities,
        destination: &'a mut Destination,
    ) -> Self {
        // If the process serves many outboxes, the acknowledgements of each are evidence for all.
        let acks = match cx.quota.shared_route() {
            Some(route) => Arc::clone(&route.acks),
            None => Arc::default(),
        };

        Self {
            publisher,
            capabilities,
            destination,
            topics: Topics::new(cx.config.probe_max, capabilities.calls.has_handlers()),
            acks,
            calls: Calls::new(cx, capabilities),

            last_suspect_took: Duration::ZERO,
            suspect_sent_at: None,
            suspect_awaiting_check: None,

            commands: Vec::new(),
            store_actions: Vec::new(),
        }
    }

    /// Whether both the lease and the circuit breaker allow publishing.
    pub(super) fn may_publish(&self, grant: LeaseGrant) -> bool {
        grant.may_publish && self.destination.breaker.is_closed()
    }

    pub(super) fn is_sending_connection_suspect(&self) -> bool {
        self.suspect_sent_at.is_some()
    }

    /// Returns why the event cannot be sent to its topic now, or `None` if it can.
    pub(super) fn wait_reason(&self, event: &Event, now: Instant) -> Option<State> {
        if let Some(topic) = self.paused_topic(event, now) {
            return Some(State::TopicPaused(topic));
        }

        let slots = self.calls.slots.as_ref()?;
        let topic = hints::topic_if_valid(self.publisher, event)?;
        slots.wait_reason(&topic)
    }

    /// Returns the event's topic if a pause of that holds the event back.
    pub(super) fn paused_topic(&self, event: &Event, now: Instant) -> Option<Arc<str>> {
        // Rendering a topic allocates, so a healthy route skips it.
        if self.topics.reported_count() == 0 {
            return None;
        }
        let topic = self.topics.find_paused(&hints::topic_if_valid(self.publisher, event)?)?;

        // Retries have their own limit. One that is a request of its own would only keep others from their turn here.
        let is_exempt = event.is_waiting() && self.calls.are_requests() && !self.topics.is_delayed(&topic, now);
        (!is_exempt).then_some(topic)
    }

    /// Sends a connection suspect, and keeps other calls from starting until its call has ended.
    pub(super) fn send_connection_suspect(&mut self, cx: &mut Context<'_>, grant: LeaseGrant, suspect: BoxedEvent) {
        self.suspect_sent_at = Some(cx.now);
        self.admit_and_send(cx, grant, vec![suspect], Purpose::ConnectionSuspect);
    }

    /// Admits events to the window, which limits the events in flight, and sends them. Those that cannot be
    /// published fail instead.
    pub(super) fn admit_and_send(
        &mut self,
        cx: &mut Context<'_>,
        grant: LeaseGrant,
        events: Vec<BoxedEvent>,
        purpose: Purpose,
    ) {
        let mut batch = Vec::with_capacity(events.len());
        for event in events {
            let in_flight = cx.window.admit(event);
            match failure_if_unsendable(&in_flight.event) {
                Some(failure) => self.store(in_flight, StoreAction::Fail(failure)),
                None => batch.push(in_flight),
            }
        }

        if batch.is_empty() {
            self.end_purpose(cx, &purpose);
        } else {
            self.send(cx, grant, batch, purpose);
        }
    }

    /// Issues the command for one publish call.
    pub(super) fn send(&mut self, cx: &Context<'_>, grant: LeaseGrant, mut batch: Vec<InFlight>, purpose: Purpose) {
        let call_number = self.acks.begin_call();
        for InFlight { event, .. } in &mut batch {
            event.envelope.attempt = event.attempts.saturating_add(1);
            event.call.number = call_number;
            event.call.started_at = Some(cx.now);
            // Evidence that arrives during the call must not count.
            event.call.follows_success = event.evidence().is_some_and(Evidence::has_later_success);
        }

        self.calls.record_start(self.publisher, &mut batch, cx.now);
        self.commands.push(Command::Publish { batch, purpose, lease_expires: grant.expires });
    }

    /// Records that a call with this purpose has ended, or will not be made after all.
    pub(super) fn end_purpose(&mut self, cx: &mut Context<'_>, purpose: &Purpose) {
        match purpose {
            Purpose::Ordinary => {}
            Purpose::ConnectionSuspect => {
                // This is unset if `CrashIsolation` has sent the event, because it may also crash the relay.
                if let Some(sent_at) = self.suspect_sent_at.take() {
                    self.last_suspect_took = cx.now - sent_at;
                }
            }
            Purpose::TopicProbe { kind, topics } => self.topics.end_probes(*kind, topics, cx.now, cx.rng.f64()),
        }
    }

    /// Passes an event to the completion stage, which stores the action.
    pub(super) fn store(&mut self, in_flight: InFlight, action: StoreAction) {
        self.store_actions.push((in_flight, action));
    }

    /// Returns an event to the buffer without using one of its attempts.
    ///
    /// If the event has a crash marker, the completion stage must clear that first, and requeues the event afterwards.
    pub(super) fn requeue(&mut self, cx: &mut Context<'_>, in_flight: InFlight) {
        if in_flight.event.has_crash_marker {
            self.store(in_flight, StoreAction::ClearCrashMarker);
        } else {
            cx.requeue(in_flight);
        }
    }

    /// Has a failure stored with its event, which the relay has therefore survived.
    pub(super) fn fail(&mut self, mut in_flight: InFlight, verdict: Verdict, error: &PublishError) {
        in_flight.event.reset_crashes();
        self.store(in_flight, StoreAction::Fail(Failure::of(verdict, error)));
    }

    /// Counts a panic of the publisher as one of the event's attempts.
    pub(super) fn blame_for_panic(&mut self, mut in_flight: InFlight, panic: &str) {
        in_flight.event.suspicion.record_panic();
        in_flight.event.suspicion.record_intact_connection();
        let error = PublishError::new(ErrorKind::Failed, format!("the publisher panicked: {panic}"));
        self.fail(in_flight, Verdict::Failed, &error);
    }
}

/// Returns a failure if the event must not be published: its row is invalid, or it keeps crashing relays.
pub(super) fn failure_if_unsendable(event: &Event) -> Option<Failure> {
    if let Some(defect) = &event.defect {
        let kind = if defect.starts_with(Claimed::TOO_LARGE) { ErrorKind::Rejected.as_str() } else { "undecodable" };
        return Some(Failure::unsendable(kind, defect.clone()));
    }

    let crashes = event.crashes;
    if crashes >= MAX_CRASHES {
        let reason =
            format!("{crashes} relays in a row crashed while publishing only this event; it was not sent again");
        return Some(Failure::unsendable(RetryWait::CRASH, reason));
    }
    None
}
