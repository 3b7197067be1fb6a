//! Sends batches of events, and holds what the dispatch stage knows about the destination and its calls.
//!
//! Nothing here does I/O. To *send* a batch is to queue a command for the executor, and to *store* something about an
//! event is to queue an action for the completion stage.
//!
//! Each call has a `Purpose`. Besides delivering events, it may probe paused topics or isolate a connection suspect.

use std::sync::Arc;

use outbox_core::{Capabilities, ErrorKind, PublishError, Publisher};
use tokio::time::Instant;

use super::action::action_if_unpublishable;
use super::calls::Calls;
use super::destination::Destination;
use super::evidence::Evidence;
use super::holds::Holds;
use super::topics::{PausedTopics, TopicKind};
use super::turns::Turns;
use crate::engine::command::{Command, LeaseGrant, Purpose, StoreAction};
use crate::engine::context::Context;
use crate::engine::event::BoxedEvent;
use crate::engine::window::InFlight;

/// The publish calls of one lease. The code that starts calls and the code that handles their outcomes share this.
#[derive(Debug)]
pub(super) struct Sender<'a> {
    /// Used only for its pure methods. The executor makes the publish calls.
    pub(super) publisher: &'a dyn Publisher,
    pub(super) capabilities: Capabilities,
    /// The health of the destination as a whole, with its circuit breaker.
    pub(super) destination: &'a mut Destination,
    pub(super) paused_topics: PausedTopics,
    /// The recent outcomes, which show whether a failure such as a timeout is its event's fault.
    pub(super) evidence: Evidence,
    /// The calls in flight, and the limits on their number.
    pub(super) calls: Calls,

    /// Whether a suspect or other events are sent next.
    pub(super) turns: Turns,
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
            paused_topics: PausedTopics::new(cx.config.probe_max, TopicKind::of(capabilities)),
            evidence: Evidence::new(cx.config, acks, cx.now),
            calls: Calls::new(cx, capabilities),

            turns: Turns::new(cx.config.window),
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

    /// Returns a view that says which events must wait for their topic.
    pub(super) fn holds(&self) -> Holds<'_> {
        Holds::new(self.publisher, &self.paused_topics, &self.evidence, &self.calls)
    }

    /// Sends a connection suspect, and keeps other calls from starting until its call has ended.
    pub(super) fn send_connection_suspect(&mut self, cx: &mut Context<'_>, grant: LeaseGrant, suspect: BoxedEvent) {
        self.suspect_sent_at = Some(cx.now);
        self.admit_and_send(cx, grant, vec![suspect], Purpose::ConnectionSuspect);
    }

    /// Admits events to the window, which limits the events in flight, and sends them. Those that can never be
    /// published fail permanently instead.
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
            match action_if_unpublishable(&in_flight.event) {
                Some(action) => self.store(in_flight, action),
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
        let call_number = self.evidence.begin_call();
        for InFlight { event, .. } in &mut batch {
            event.envelope.attempt = event.attempts.saturating_add(1);
            event.call.number = call_number;
            event.call.started_at = Some(cx.now);
            // Decide now whether a timeout would use an attempt. Evidence that arrives during the call must not count.
            event.call.blame_on_failure = self.evidence.would_blame(event.id(), cx.now);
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
                    self.turns.record_suspect_duration(cx.now - sent_at);
                }
            }
            Purpose::TopicProbe { kind, topics } => self.paused_topics.end_call(*kind, topics, cx.now, || cx.rng.f64()),
        }
    }

    /// Passes an event to the completion stage, which stores the action.
    pub(super) fn store(&mut self, in_flight: InFlight, action: StoreAction) {
        self.store_actions.push((in_flight, action));
    }

    /// Returns an event to the queue without using one of its attempts.
    ///
    /// If the event has a crash marker, the completion stage must clear that first, and requeues the event afterwards.
    pub(super) fn requeue(&mut self, cx: &mut Context<'_>, in_flight: InFlight) {
        if in_flight.event.has_crash_marker {
            self.store(in_flight, StoreAction::ClearCrashMarker);
        } else {
            cx.requeue(in_flight);
        }
    }

    /// Counts a panic of the publisher as one of the event's attempts.
    pub(super) fn blame_for_panic(&mut self, mut in_flight: InFlight, panic: &str) {
        in_flight.event.suspicion.record_panic();

        let error = PublishError::new(ErrorKind::Failed, format!("the publisher panicked: {panic}"));
        self.store(in_flight, StoreAction::CountAttempt(error));
    }
}
