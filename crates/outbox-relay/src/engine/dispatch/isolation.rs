//! Finds poison events by publishing them alone, which *isolates* them.
//!
//! | Symptom | Policy |
//! |---|---|
//! | The publisher panicked | The queue gives the event its own batch. Other batches continue |
//! | Two lost acknowledgements in a row | The event is a *connection suspect*, sent while nothing else is in flight |
//! | The relay keeps crashing | The event is a *crash suspect*, and is likewise sent while nothing else is in flight |
//!
//! This module tracks the suspect that is being isolated. The dispatch stage drives it through each [`Phase`].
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

use super::action::action_if_unpublishable;
use super::groups::Leader;
use crate::engine::command::{Command, MarkerResult, MarkerStatus, Purpose, StoreAction};
use crate::engine::context::Context;
use crate::engine::event::Event;
use crate::engine::recovery::Cleared;
use crate::engine::window::InFlight;

/// How long an event is postponed if its crash marker could not be stored.
const MARKER_RETRY: Duration = Duration::from_secs(1);

/// Tracks the event that is published alone.
#[derive(Debug)]
pub(super) struct Isolation {
    phase: Phase,
    /// A connection suspect that lost its acknowledgement even when sent alone.
    awaiting_health_check: Option<InFlight>,
}

/// How far isolation has got.
///
/// - A connection suspect goes from `Normal` to `SendingConnectionSuspect` and back.
/// - A crash suspect goes from `Normal` through `Draining`, `Locking` and `Testing` back to `Normal`. That ends early
///   if no suspect can be sent once the lock is held, or if the crash marker cannot be stored.
///
/// A crash suspect normally stays in the queue until the lock is held. It is *preselected* if it has left the queue
/// earlier, because it was taken to test whether its paused topic has recovered.
#[derive(Debug)]
enum Phase {
    /// No event is isolated, so any may be published.
    Normal,
    /// A connection suspect is in flight alone.
    SendingConnectionSuspect { since: Instant },
    /// Waiting for the other events in flight to finish.
    Draining { preselected: Option<CrashSuspect> },
    /// Waiting for the process-wide lock. A crash stops all routes, so it can be attributed to an event only if one
    /// route tests at a time.
    Locking { preselected: Option<CrashSuspect> },
    /// The crash marker is being written, or the suspect is in flight. The outcome normally clears the marker.
    /// `marker_undo` is for a pipeline that stops before there is an outcome.
    Testing { _lock: OwnedMutexGuard<()>, marker_undo: WriteBack },
}

impl Isolation {
    pub(super) fn new() -> Self {
        Self { phase: Phase::Normal, awaiting_health_check: None }
    }

    /// Whether an event is being isolated, so that no other event may be published.
    pub(super) fn is_isolating(&self) -> bool {
        !matches!(self.phase, Phase::Normal)
    }
}

/// Connection suspects.
impl Isolation {
    pub(super) fn begin_connection_suspect(&mut self, now: Instant) {
        self.phase = Phase::SendingConnectionSuspect { since: now };
    }

    /// Lets other events be published again, and returns how long the suspect was in flight.
    ///
    /// A connection suspect that is also a crash suspect goes through the phases of the latter. This then does nothing,
    /// and returns `None`.
    pub(super) fn end_connection_suspect(&mut self, now: Instant) -> Option<Duration> {
        let Phase::SendingConnectionSuspect { since } = self.phase else { return None };

        self.phase = Phase::Normal;
        Some(now - since)
    }

    /// Keeps a connection suspect until the next health check. If another was kept already, it is returned, and the
    /// caller must put it back in the queue.
    pub(super) fn keep_until_health_check(&mut self, suspect: InFlight) -> Option<InFlight> {
        self.awaiting_health_check.replace(suspect)
    }

    pub(super) fn take_awaiting_health_check(&mut self) -> Option<InFlight> {
        self.awaiting_health_check.take()
    }
}

/// Crash suspects, in the order of the steps.
impl Isolation {
    /// Stops other events from being published, so that a crash suspect can follow.
    pub(super) fn begin_draining(&mut self, preselected: Option<CrashSuspect>) {
        self.phase = Phase::Draining { preselected };
    }

    /// Records that no event is in flight. If a crash suspect has waited for that, returns the request for the lock.
    pub(super) fn on_drained(&mut self) -> Option<Command> {
        let Phase::Draining { preselected } = &mut self.phase else { return None };

        self.phase = Phase::Locking { preselected: preselected.take() };
        Some(Command::LockCrashIsolation)
    }

    pub(super) fn take_preselected(&mut self) -> Option<CrashSuspect> {
        let Phase::Locking { preselected } = &mut self.phase else { return None };
        preselected.take()
    }

    /// Begins to test a suspect, and holds the lock until that is over. `publishable` has the buckets whose events may
    /// be published now. If the suspect must not be published, isolation ends instead, and the lock is released.
    pub(super) fn on_locked(
        &mut self,
        cx: &mut Context<'_>,
        publishable: Buckets,
        lock: OwnedMutexGuard<()>,
        suspect: CrashSuspect,
    ) -> Step {
        let event = &suspect.in_flight.event;

        if !publishable.contains(event.bucket) {
            self.end_crash_isolation();
            cx.requeue(suspect.in_flight);
            return Step::SkipCall(suspect.purpose);
        }

        if let Some(action) = action_if_unpublishable(event) {
            self.end_crash_isolation();
            return Step::StoreAndSkipCall(suspect, action);
        }

        self.phase = Phase::Testing { _lock: lock, marker_undo: event.crash_marker_undo() };
        Step::WriteMarker(suspect)
    }

    /// Handles the result of writing the crash marker. The event is published only if the marker has committed, and its
    /// bucket is still `publishable`. Otherwise isolation ends.
    pub(super) fn on_marker_written(
        &mut self,
        cx: &mut Context<'_>,
        publishable: Buckets,
        marker: MarkerResult,
    ) -> Step {
        let MarkerResult { mut in_flight, purpose, status } = marker;

        match status {
            MarkerStatus::Stored if publishable.contains(in_flight.event.bucket) => {
                in_flight.event.mark_crash();
                Step::Publish(CrashSuspect { in_flight, purpose })
            }
            MarkerStatus::Stored => {
                in_flight.event.mark_crash();
                self.end_crash_isolation();
                Step::StoreAndSkipCall(CrashSuspect { in_flight, purpose }, StoreAction::ClearCrashMarker)
            }
            MarkerStatus::EventGone => {
                cx.remove(in_flight);
                self.end_crash_isolation();
                Step::SkipCall(purpose)
            }
            MarkerStatus::NotStored => {
                in_flight.event.not_before = Some(cx.now + MARKER_RETRY);
                cx.requeue(in_flight);
                self.end_crash_isolation();
                Step::SkipCall(purpose)
            }
        }
    }

    /// Lets other events be published again, and releases the lock.
    pub(super) fn end_crash_isolation(&mut self) {
        self.phase = Phase::Normal;
    }

    pub(super) fn is_isolating_crash(&self) -> bool {
        matches!(self.phase, Phase::Draining { .. } | Phase::Locking { .. } | Phase::Testing { .. })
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
    /// The event has returned to the queue or is gone, so there is no publish call. If that call would also have probed
    /// a topic, as its purpose shows, the probe must be ended.
    SkipCall(Purpose),
    /// Pass the event to the completion stage with this action, and then go on as for `SkipCall`.
    StoreAndSkipCall(CrashSuspect, StoreAction),
}

/// Records that the relay has survived a crash suspect, and stops suspecting others once enough have been tested.
///
/// The event that caused the crash was in flight at the time. So it is enough to test as many of the oldest events as
/// the publisher can have in flight.
pub(super) fn record_survival(
    cx: &mut Context<'_>,
    survived: &Event,
    publisher: &dyn Publisher,
    capabilities: Capabilities,
) {
    let events_per_request = events_per_request(cx, survived, publisher);
    let tests_needed = match capabilities.max_requests {
        Some(requests) => requests.saturating_mul(events_per_request),
        None => usize::MAX,
    };

    // A consumer has a handler for each event type, and each handler needs that many tests.
    let event_type = survived.envelope.event_type.as_str();
    let handler = if capabilities.topics_are_handlers { Some(event_type) } else { None };

    match cx.recovery.record_passed_test(tests_needed, handler) {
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

/// How many events a request with this event can have outside isolation: one, unless the event may lead a group of
/// events that are handled in one transaction.
fn events_per_request(cx: &Context<'_>, event: &Event, publisher: &dyn Publisher) -> usize {
    match Leader::of(event, publisher, cx.config) {
        Some(leader) => leader.grouping.size,
        None => 1,
    }
}
