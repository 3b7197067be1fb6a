//! The completion stage: stores the outcome of each published event.
//!
//! The pipeline passes each outcome to [`Completion::enqueue`], polls for statements, and returns their results to the
//! `on_*` methods. An outcome is stored in one of two ways:
//!
//! - The [`Settler`] deletes an acknowledged event's row, and may copy it to a history table.
//! - Any other outcome, such as a retry or a dead letter, is written back to the store, and [`writer`] applies the
//!   result.
//!
//! The two use separate statements, because only write-backs need the lease: the store ignores them if another relay
//! has taken over. Either can be stuck, and is then retried periodically.

mod locked;
mod settle_queue;
mod settler;
mod write_backs;
mod write_queue;
mod writer;

use std::ops::ControlFlow::{self, Break, Continue};
use std::sync::Arc;

use outbox_core::{Buckets, Ownership, StoreError, StoreErrorKind, WriteBackStatus};
use tokio::time::Instant;

use self::settler::Settler;
use self::write_backs::{clear_crash_marker, crash_marker, failed, retry_row_removal};
use self::write_queue::WriteQueue;
pub(super) use self::writer::WriteEffects;
use super::command::{Acked, Command, LockedIds, Stop, StoreAction, StoreResult, Write};
use super::context::Context;
use super::window::InFlight;
use crate::telemetry::StoreCall;

/// Settles acknowledged events, and writes failures back to the store.
#[derive(Debug)]
pub(super) struct Completion {
    settler: Settler,
    writes: WriteQueue,
}

impl Completion {
    pub(super) fn new() -> Self {
        Self { settler: Settler::new(), writes: WriteQueue::new() }
    }

    /// Adapts the delay before a settle to the number of pipelines that settle events of this outbox, in all relays.
    pub(super) fn adapt_settle_delay(&mut self, pipelines: usize) {
        self.settler.adapt_linger(pipelines);
    }

    /// Whether the row of every acknowledged event has been deleted or is stuck.
    pub(super) fn are_acks_deleted_or_stuck(&self) -> bool {
        self.settler.pending.is_drained_except_stuck()
    }

    /// Whether nothing is left to store that is worth delaying the end of the pipeline for.
    pub(super) fn may_stop(&self, now: Instant) -> bool {
        self.writes.may_stop() && self.settler.pending.may_stop(now)
    }

    /// The number of write-backs that the database has rejected, and that wait for a retry.
    pub(super) fn rejected_writes(&self) -> usize {
        self.writes.rejected_count()
    }

    pub(super) fn deadlines(&self) -> [Option<Instant>; 3] {
        [self.settler.linger_until, self.settler.pending.next_due(), self.writes.next_due()]
    }

    /// Queues the settle or the write-back that carries out this action.
    pub(super) fn enqueue(&mut self, cx: &mut Context<'_>, mut in_flight: InFlight, action: StoreAction) {
        let event = &mut in_flight.event;
        let mut marker_for = None;

        let write_back = match action {
            StoreAction::Settle => return self.settler.push(cx, in_flight),
            StoreAction::Fail(failure) => {
                cx.buffer.record_failure(event.key);
                failed(cx, event, failure)
            }
            StoreAction::WriteCrashMarker(purpose) => {
                marker_for = Some(purpose);
                crash_marker(cx, event)
            }
            StoreAction::ClearCrashMarker => clear_crash_marker(event),
            StoreAction::RemoveRetryRow => retry_row_removal(event),
        };
        self.writes.push(Write { write_back, in_flight, marker_for, rejections: 0, stuck_since: None });
    }

    /// Returns the next settle, if one is due. `is_urgent` skips all delays, because the pipeline waits for the result.
    pub(super) fn poll_settle(&mut self, cx: &Context<'_>, is_urgent: bool) -> Option<Command> {
        self.settler.poll(cx, is_urgent)
    }

    /// Lets the next poll settle the acknowledged events, without waiting for more to share the statement.
    pub(super) fn hurry_next_settle(&mut self) {
        self.settler.linger_until = None;
    }

    /// Returns the next statement of write-backs, if one is due.
    pub(super) fn poll_write(&mut self, now: Instant, ownership: &Arc<Ownership>) -> Option<Command> {
        let writes = self.writes.begin(now)?;
        Some(Command::WriteBack { ownership: Arc::clone(ownership), writes })
    }

    /// Handles the result of a settle. A restart of the database stops the pipeline.
    pub(super) fn on_settled(
        &mut self,
        cx: &mut Context<'_>,
        events: Vec<Acked>,
        result: StoreResult<LockedIds>,
    ) -> ControlFlow<Stop> {
        match result {
            Ok(locked_ids) => self.settler.on_committed(cx, events, locked_ids),
            Err(error) if is_rejection(&error) => self.settler.on_delete_rejected(cx, events, &error),
            Err(error) if error.kind() == StoreErrorKind::Restarted => {
                self.settler.on_database_restarted(cx, events);
                return Break(cx.stop_for_restart(&error));
            }
            Err(error) => {
                self.settler.pending.on_outage(events);
                cx.report_and_back_off(StoreCall::Settle, &error);
                return Continue(());
            }
        }

        // Even a rejection shows that the database is available.
        cx.clear_error_and_backoff(StoreCall::Settle);
        self.report_locked_events(cx);
        Continue(())
    }

    /// Handles the result of a statement of write-backs. Returns `None` if they all just wait to be repeated.
    pub(super) fn on_written_back(
        &mut self,
        cx: &mut Context<'_>,
        writes: Vec<Write>,
        result: StoreResult<Vec<WriteBackStatus>>,
    ) -> Option<WriteEffects> {
        let effects = match result {
            Ok(statuses) => Some(writer::on_committed(cx, &mut self.writes, writes, statuses)),
            Err(error) if is_rejection(&error) => {
                let marker = writer::on_rejected(cx, &mut self.writes, writes, &error);
                marker.map(|marker| WriteEffects { is_lease_lost: false, crash_marker: Some(marker) })
            }
            Err(error) => {
                self.writes.on_outage(writes);
                cx.report_and_back_off(StoreCall::WriteBack, &error);
                return None;
            }
        };

        // Even a rejection shows that the database is available.
        cx.reporter.clear_store_error(StoreCall::WriteBack);
        if effects.is_some() {
            self.report_locked_events(cx);
        }
        effects
    }

    /// Gives up the stuck rows and rejected write-backs in these buckets, so that they do not keep the buckets from
    /// being released to another relay.
    pub(super) fn abandon_unwritable_rows(&mut self, cx: &mut Context<'_>, buckets: Buckets) {
        for write in self.writes.abandon(buckets) {
            cx.requeue(write.in_flight);
        }
        self.settler.abandon(cx, buckets);
    }

    /// Tells operators of the rows that have been stuck for long. The route's status counts them as locked events.
    fn report_locked_events(&self, cx: &mut Context<'_>) {
        let locked_events = self.settler.pending.stale_count(cx.now) + self.writes.stale_count(cx.now);

        // The window limits the events in flight, so nothing more is published once stuck ones fill it.
        let in_flight = cx.window.events();
        let stuck_settles = cx.window.stuck_events();
        let are_all_stuck = stuck_settles + self.writes.stuck_count() >= in_flight;
        let is_route_stopped = cx.window.free_events() == 0 && are_all_stuck;

        cx.reporter.report_locked_events(locked_events, is_route_stopped, cx.now);
    }
}

/// Whether the database is available, but has rejected the statement because of its rows.
fn is_rejection(error: &StoreError) -> bool {
    error.kind() == StoreErrorKind::Failed
}
