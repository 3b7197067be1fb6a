//! Finds poison events by publishing them alone, which *isolates* them.
//!
//! | Symptom | Policy |
//! |---|---|
//! | The publisher panicked | The queue gives the event its own batch. Other batches continue |
//! | Two lost acknowledgements in a row | The event is a *connection suspect*, sent while nothing else is in flight |
//! | The relay keeps crashing | The event is a *crash suspect*, and is likewise sent while nothing else is in flight |
//!
//! This module tracks the suspect that is being isolated. The dispatch stage drives the steps, which [`Phase`] lists.
//!
//! If a connection suspect loses its acknowledgement even when sent alone, either the event or the destination is at
//! fault. The event is kept here until a health check has shown which.
//!
//! A crashed relay cannot record what it was publishing. So before a crash suspect is sent, a *crash marker* commits,
//! which increments the event's stored crash count in advance. The write that stores the outcome resets the count. If
//! the relay crashes instead, the count stays, and the next owner isolates the event again. After `MAX_CRASHES` crashes
//! the event fails permanently.

use std::time::Duration;

use outbox_core::{Buckets, Capabilities, Publisher, WriteBack};
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;

use super::action::unpublishable;
use super::groups::Leader;
use super::turns::Turns;
use crate::engine::command::{LeaseGrant, MarkerResult, MarkerStatus, Purpose, StoreAction};
use crate::engine::context::Context;
use crate::engine::event::Event;
use crate::engine::recovery::Cleared;
use crate::engine::window::InFlight;

/// How long an event is postponed if its crash marker could not be stored.
const MARKER_RETRY: Duration = Duration::from_secs(1);

/// Tracks the event that is published alone.
#[derive(Debug)]
pub(super) struct Isolation {
    /// Decides when suspects are sent, and when the other events.
    pub(super) turns: Turns,
    phase: Phase,
    /// A connection suspect that lost its acknowledgement even when sent alone.
    awaiting_health_check: Option<InFlight>,
}

impl Isolation {
    pub(super) fn new(window: usize) -> Self {
        Self { turns: Turns::new(window), phase: Phase::Normal, awaiting_health_check: None }
    }

    /// Whether an event is being isolated, so that no other event may be published.
    pub(super) fn is_isolating(&self) -> bool {
        !matches!(self.phase, Phase::Normal)
    }

    pub(super) fn is_isolating_crash(&self) -> bool {
        matches!(self.phase, Phase::Draining(_) | Phase::Locking(_) | Phase::Testing { .. })
    }

    /// Whether a crash suspect waits for the other events in flight to finish.
    pub(super) fn is_draining(&self) -> bool {
        matches!(self.phase, Phase::Draining(_))
    }

    pub(super) fn begin_connection_suspect(&mut self, now: Instant) {
        self.phase = Phase::SendingConnectionSuspect { since: now };
    }

    pub(super) fn end_connection_suspect(&mut self, now: Instant) {
        if let Phase::SendingConnectionSuspect { since } = self.phase {
            self.phase = Phase::Normal;
            self.turns.record_suspect_duration(now - since);
        }
    }

    /// Keeps a connection suspect until the next health check. If another was kept already, it is returned, and the
    /// caller must put it back in the queue.
    pub(super) fn keep_until_health_check(&mut self, suspect: InFlight) -> Option<InFlight> {
        self.awaiting_health_check.replace(suspect)
    }

    pub(super) fn take_awaiting_health_check(&mut self) -> Option<InFlight> {
        self.awaiting_health_check.take()
    }

    /// Stops other events from being published, so that a crash suspect can follow. It is chosen once the lock is held.
    pub(super) fn begin_draining(&mut self) {
        self.phase = Phase::Draining(None);
    }

    /// Like [`begin_draining`](Self::begin_draining), for a suspect that has left the queue already.
    pub(super) fn begin_draining_for(&mut self, suspect: CrashSuspect) {
        self.phase = Phase::Draining(Some(suspect));
    }

    /// Records that draining is complete, and that the process-wide lock is being requested.
    pub(super) fn begin_locking(&mut self) {
        if let Phase::Draining(chosen) = &mut self.phase {
            self.phase = Phase::Locking(chosen.take());
        }
    }

    /// Takes the suspect that was passed to [`begin_draining_for`](Self::begin_draining_for), if any.
    pub(super) fn take_chosen_suspect(&mut self) -> Option<CrashSuspect> {
        let Phase::Locking(chosen) = &mut self.phase else { return None };
        chosen.take()
    }

    /// Keeps the lock and asks for the crash marker, unless the suspect must not be published.
    pub(super) fn on_locked(
        &mut self,
        cx: &mut Context<'_>,
        lease: LeaseGrant,
        lock: OwnedMutexGuard<()>,
        CrashSuspect { in_flight, purpose }: CrashSuspect,
    ) -> Step {
        if !may_publish(lease, &in_flight) {
            self.end_crash_isolation();
            cx.requeue(in_flight);
            return Step::Cancel(purpose);
        }

        if let Some(action) = unpublishable(&in_flight.event) {
            self.end_crash_isolation();
            return Step::StoreAndCancel(CrashSuspect { in_flight, purpose }, action);
        }

        self.phase = Phase::Testing { _lock: lock, marker_undo: in_flight.event.crash_marker_undo() };
        Step::WriteMarker(CrashSuspect { in_flight, purpose })
    }

    /// Handles the result of writing the crash marker. The event is published only if the marker has committed.
    pub(super) fn on_marker_written(&mut self, cx: &mut Context<'_>, lease: LeaseGrant, marker: MarkerResult) -> Step {
        let MarkerResult { mut in_flight, purpose, status } = marker;

        let step = match status {
            MarkerStatus::Stored => {
                in_flight.event.mark_crash();
                if may_publish(lease, &in_flight) {
                    return Step::Publish(CrashSuspect { in_flight, purpose });
                }
                Step::StoreAndCancel(CrashSuspect { in_flight, purpose }, StoreAction::ClearCrashMarker)
            }
            MarkerStatus::EventGone => {
                cx.remove(in_flight);
                Step::Cancel(purpose)
            }
            MarkerStatus::NotStored => {
                in_flight.event.not_before = Some(cx.now + MARKER_RETRY);
                cx.requeue(in_flight);
                Step::Cancel(purpose)
            }
        };

        self.end_crash_isolation();
        step
    }

    /// Lets other events be published again, and releases the lock.
    pub(super) fn end_crash_isolation(&mut self) {
        self.phase = Phase::Normal;
    }

    /// The write-back that undoes the crash marker of the suspect that is being tested, if there is one.
    pub(super) fn crash_marker_undo(&self) -> Option<&WriteBack> {
        if let Phase::Testing { marker_undo, .. } = &self.phase { Some(marker_undo) } else { None }
    }
}

/// An event that may be crashing the relay, and that has left the queue.
#[derive(Debug)]
pub(super) struct CrashSuspect {
    pub(super) in_flight: InFlight,
    /// The purpose of its publish call. The same call may also probe a paused topic or isolate a connection suspect.
    pub(super) purpose: Purpose,
}

/// What the dispatch stage must do next with a crash suspect.
#[derive(Debug)]
pub(super) enum Step {
    /// Write the crash marker, and pass the result to [`Isolation::on_marker_written`].
    WriteMarker(CrashSuspect),
    /// Publish the event, and call [`Isolation::end_crash_isolation`] when that returns.
    Publish(CrashSuspect),
    /// The event is not published, because it has returned to the queue or is gone.
    Cancel(Purpose),
    /// The event is not published, and goes to the completion stage instead.
    StoreAndCancel(CrashSuspect, StoreAction),
}

/// The step that isolation has reached.
///
/// - A connection suspect goes from `Normal` to `SendingConnectionSuspect` and back.
/// - A crash suspect goes from `Normal` through `Draining`, `Locking` and `Testing` back to `Normal`. That ends early
///   if no suspect can be sent once the lock is held, or if the crash marker cannot be stored.
#[derive(Debug)]
enum Phase {
    /// No event is isolated, so any may be published.
    Normal,
    /// A connection suspect is in flight alone.
    SendingConnectionSuspect { since: Instant },
    /// Waiting for the other events in flight to finish. The suspect is set if it has left the queue already, which
    /// happens when it was taken to test whether its paused topic has recovered.
    Draining(Option<CrashSuspect>),
    /// Waiting for the process-wide lock. A crash stops all routes, so it can be attributed to an event only if one
    /// route tests at a time.
    Locking(Option<CrashSuspect>),
    /// The crash marker is being written, or the suspect is in flight. The outcome normally clears the marker.
    /// `marker_undo` is for a pipeline that stops before there is an outcome.
    Testing { _lock: OwnedMutexGuard<()>, marker_undo: WriteBack },
}

/// Records that the relay has survived a crash suspect, and stops suspecting others once enough have been tested.
///
/// The event that caused the crash was in flight at the time. So it is enough to test as many of the oldest events as
/// the publisher can have in flight. If each event type has its own handler, that many are tested per type.
pub(super) fn clear_suspects_after(
    cx: &mut Context<'_>,
    survived: &Event,
    publisher: &dyn Publisher,
    capabilities: Capabilities,
) {
    // Outside isolation, the event might have shared its request with others.
    let events_per_request = Leader::of(survived, publisher, cx.config).map_or(1, |leader| leader.grouping.size);
    let max_in_flight = match capabilities.max_requests {
        Some(requests) => requests.saturating_mul(events_per_request),
        None => usize::MAX,
    };

    let event_type = survived.envelope.event_type.as_str();
    let counted_type = if capabilities.topics_are_handlers { Some(event_type) } else { None };
    match cx.recovery.record_passed_test(max_in_flight, counted_type) {
        Cleared::Nothing => {}
        Cleared::EventType => {
            tracing::info!(route = cx.config.name, event_type, "crash isolation finished for an event type");
            cx.queue.exempt_from_suspicion(event_type, cx.now);
        }
        Cleared::All => {
            tracing::info!(route = cx.config.name, "crash isolation finished; resuming normal publishing");
            cx.queue.set_suspect_buckets(Buckets::NONE, cx.now);
        }
    }
}

/// Whether the lease allows publishing this event now.
fn may_publish(lease: LeaseGrant, in_flight: &InFlight) -> bool {
    lease.may_publish && lease.buckets.contains(in_flight.event.bucket)
}
