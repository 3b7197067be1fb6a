//! Finds an event that keeps crashing the relay, by sending each suspect while nothing else is in flight.
//!
//! A crashed relay cannot record what it was publishing. So before a suspect is sent, a *crash marker* commits, which
//! increments the event's stored crash count in advance. The write that stores the outcome resets the count. If the
//! relay crashes instead, the count stays, and the next relay isolates the event again. After `MAX_CRASHES` crashes the
//! event waits for an operator.
//!
//! Each suspect goes through these steps:
//!
//! 1. [`CrashIsolation::begin`] stops all other publishing.
//! 2. [`CrashIsolation::request_lock_if_drained`] waits until nothing is in flight, and asks for a process-wide lock. A
//!    crash stops all routes, so it can be attributed to an event only if one route tests at a time.
//! 3. [`CrashIsolation::on_locked`] takes a suspect from the buffer, and asks for its crash marker.
//! 4. [`CrashIsolation::on_marker_written`] sends the suspect.
//! 5. [`CrashIsolation::on_published`] releases the lock, and lets other events go on.
//!
//! A valid event is blamed if three external kills each occur while it alone is in flight. A crash while a row is being
//! read, as from a lack of memory, is not attributed to any event.

use std::time::Duration;

use outbox_core::{Buckets, WriteBack, WriteBackStatus};
use tokio::sync::OwnedMutexGuard;

use super::groups::Leader;
use crate::engine::command::{Command, LeaseGrant, MarkerResult, Published, Purpose, StoreAction};
use crate::engine::context::Context;
use crate::engine::dispatch::sender::{Sender, failure_if_unsendable};
use crate::engine::event::Event;
use crate::engine::recovery::Cleared;
use crate::engine::window::InFlight;

/// How long an event is postponed if its crash marker could not be stored.
const MARKER_RETRY: Duration = Duration::from_secs(1);

/// Takes one suspect at a time through the steps.
#[derive(Debug, Default)]
pub(crate) struct CrashIsolation {
    phase: Phase,
    /// The suspect to send next, if it was already taken from the buffer to see whether its paused topic has recovered.
    preselected_suspect: Option<Suspect>,
}

#[derive(Debug, Default)]
enum Phase {
    #[default]
    Inactive,
    /// Waiting for the other events in flight to finish.
    Draining,
    /// Waiting for the lock.
    Locking,
    /// The crash marker is being written, or the suspect is in flight.
    Testing { _lock: OwnedMutexGuard<()>, marker_undo: WriteBack },
}

/// A suspect that has left the buffer.
#[derive(Debug)]
struct Suspect {
    in_flight: InFlight,
    /// Whether its publish call also probes a paused topic or checks the connection. Otherwise this is `Ordinary`.
    purpose: Purpose,
}

impl CrashIsolation {
    /// Whether a suspect is being isolated, so that no other call may start.
    pub(crate) fn is_active(&self) -> bool {
        !matches!(self.phase, Phase::Inactive)
    }

    /// The write that undoes the current crash marker, for a relay that stops before the suspect has an outcome.
    pub(crate) fn marker_undo(&self) -> Option<&WriteBack> {
        if let Phase::Testing { marker_undo, .. } = &self.phase { Some(marker_undo) } else { None }
    }

    /// Begins to isolate the next suspect in the buffer.
    pub(crate) fn begin(&mut self) {
        self.phase = Phase::Draining;
    }

    /// Begins to isolate a suspect that has already left the buffer as a probe. One publish call then serves both
    /// purposes.
    pub(crate) fn begin_with_probe(&mut self, in_flight: InFlight, purpose: Purpose) {
        self.preselected_suspect = Some(Suspect { in_flight, purpose });
        self.begin();
    }

    /// Asks for the lock once no call is in flight, and the rows of all acknowledged events are deleted. An
    /// acknowledged suspect keeps its crash marker until its row is deleted, so a crash would count against it too.
    pub(crate) fn request_lock_if_drained(&mut self, sender: &mut Sender<'_>, are_acks_deleted: bool) {
        let is_drained = sender.calls.in_flight == 0 && are_acks_deleted;

        if matches!(self.phase, Phase::Draining) && is_drained {
            self.phase = Phase::Locking;
            sender.commands.push(Command::LockCrashIsolation);
        }
    }

    /// Asks for a suspect's crash marker. Isolation ends instead if there is no suspect that may be sent.
    pub(crate) fn on_locked(
        &mut self,
        cx: &mut Context<'_>,
        sender: &mut Sender<'_>,
        grant: LeaseGrant,
        lock: OwnedMutexGuard<()>,
    ) {
        let suspect = self.preselected_suspect.take().or_else(|| take_from_buffer(cx, sender, grant));
        let Some(Suspect { in_flight, purpose }) = suspect else {
            self.phase = Phase::Inactive;
            return;
        };

        if !may_send(sender, grant, &in_flight.event) {
            cx.requeue(in_flight);
            drop(lock);
            self.end_without_call(cx, sender, &purpose);
        } else if let Some(failure) = failure_if_unsendable(&in_flight.event) {
            sender.store(in_flight, StoreAction::Fail(failure));
            drop(lock);
            self.end_without_call(cx, sender, &purpose);
        } else {
            self.phase = Phase::Testing { _lock: lock, marker_undo: in_flight.event.crash_marker_undo() };
            sender.store(in_flight, StoreAction::WriteCrashMarker(purpose));
        }
    }

    /// Sends the suspect if its crash marker has committed, and it may still be sent. Otherwise isolation ends.
    pub(crate) fn on_marker_written(
        &mut self,
        cx: &mut Context<'_>,
        sender: &mut Sender<'_>,
        grant: LeaseGrant,
        marker: MarkerResult,
    ) {
        let MarkerResult { mut in_flight, purpose, status } = marker;

        match status {
            Some(WriteBackStatus::Done) => {
                // Apply the marker to the event in memory too, which must match its row.
                in_flight.event.mark_crash();
                if may_send(sender, grant, &in_flight.event) {
                    return sender.send(cx, grant, vec![in_flight], purpose);
                }
                sender.store(in_flight, StoreAction::ClearCrashMarker);
            }
            Some(WriteBackStatus::Gone) => cx.remove(in_flight),
            Some(WriteBackStatus::Fenced | WriteBackStatus::Locked) | None => {
                in_flight.event.not_before = Some(cx.now + MARKER_RETRY);
                cx.requeue(in_flight);
            }
        }
        self.end_without_call(cx, sender, &purpose);
    }

    /// Ends isolation if the call that has returned was the suspect's.
    pub(crate) fn on_published(
        &mut self,
        cx: &mut Context<'_>,
        sender: &Sender<'_>,
        batch: &[InFlight],
        result: &Published,
    ) {
        let Some(suspect) = batch.iter().find(|in_flight| in_flight.event.has_crash_marker) else { return };
        self.phase = Phase::Inactive;

        let was_sent = !matches!(result, Published::LeaseExpired);
        if was_sent {
            record_survival(cx, sender, &suspect.event);
        }
    }

    /// Releases the lock if it is held, lets other events go on, and cancels the publish call's other purpose.
    fn end_without_call(&mut self, cx: &mut Context<'_>, sender: &mut Sender<'_>, purpose: &Purpose) {
        self.phase = Phase::Inactive;
        sender.end_purpose(cx, purpose);
    }
}

/// Takes the next suspect whose topic is not paused, if an event may be sent now.
fn take_from_buffer(cx: &mut Context<'_>, sender: &Sender<'_>, grant: LeaseGrant) -> Option<Suspect> {
    if !sender.may_publish(grant) || cx.window.free_events() == 0 {
        return None;
    }

    let now = cx.now;
    let skip_if_paused = |event: &Event| sender.paused_topic(event, now);
    let event = cx.buffer.take_crash_suspect(cx.now, skip_if_paused)?;

    // The same event may also be suspected of breaking the connection. Sending it alone then checks that too.
    let purpose = if event.suspicion.is_connection_suspect() { Purpose::ConnectionSuspect } else { Purpose::Ordinary };
    Some(Suspect { in_flight: cx.window.admit(event), purpose })
}

/// Whether publishing is allowed, and the relay's lease covers this event.
fn may_send(sender: &Sender<'_>, grant: LeaseGrant, event: &Event) -> bool {
    sender.may_publish(grant) && grant.buckets.contains(event.bucket)
}

/// Records that the relay has survived a suspect, and stops suspecting others once enough have been tested.
///
/// The event that caused the crash was in flight at the time, and relays send the oldest events first. So it is enough
/// to test as many events as can have been in flight.
fn record_survival(cx: &mut Context<'_>, sender: &Sender<'_>, survived: &Event) {
    // If the search misses the event, the next one must be able to cover all that is in flight during the next crash.
    cx.window.lower_limit_to(cx.config.cautious_window());

    let tests_needed = max_events_in_flight(cx, sender, survived);

    // The destination may be a consumer, with a handler for each event type. Each handler then needs that many tests.
    let event_type = survived.envelope.event_type.as_str();
    let handler = if sender.capabilities.calls.has_handlers() { Some(event_type) } else { None };

    match cx.recovery.record_passed_test(tests_needed, handler) {
        Cleared::Nothing => {}
        Cleared::EventType => {
            tracing::info!(route = cx.config.name, event_type, "crash isolation finished for an event type");
            cx.buffer.exempt_from_suspicion(event_type, cx.now);
        }
        Cleared::All => {
            tracing::info!(route = cx.config.name, "crash isolation finished; resuming normal publishing");
            cx.buffer.set_suspect_buckets(Buckets::NONE, cx.now);
        }
    }
}

/// How many events like this one the publisher can have in flight at once.
fn max_events_in_flight(cx: &Context<'_>, sender: &Sender<'_>, event: &Event) -> usize {
    // A publisher that takes batches has no such limit, so no number of tests is enough.
    let Some(limits) = sender.capabilities.calls.requests() else { return usize::MAX };

    // The route may send such events in groups. A group's first event is its leader.
    let events_per_request = match Leader::of(event, sender.publisher, cx.config) {
        Some(leader) => leader.grouping.size,
        None => limits.aggregates_per_request.max(1),
    };
    limits.total.saturating_mul(events_per_request)
}
