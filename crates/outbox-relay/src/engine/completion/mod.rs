//! The completion stage: stores the outcome of each published event.
//!
//! The pipeline passes each outcome to [`Completion::enqueue`], polls for statements, and returns their results to the
//! `on_*` methods. Until its outcome has committed, an event keeps its permit in the *window*, which limits the events
//! in flight. The event came from `cx.queue`, which holds back the rest of its aggregate until it *finishes* or is
//! requeued. An outcome is stored in one of two ways:
//!
//! - An acknowledged event finishes at once, and is *settled*: a DELETE removes its row, and may copy it to an optional
//!   history table. Only then may the queue *forget* its ID, which has kept it from being read again.
//! - Any other outcome is a *write-back*: a retry, a dead letter, a blocked aggregate or a change of the crash count.
//!   Once that has committed, the event is requeued, or removed if it has left the outbox.
//!
//! The two use separate statements, because only write-backs need the lease: the store ignores them if another relay
//! has taken over. A row is *stuck* if another transaction has locked it, or if the database rejects its DELETE. It is
//! *stale* once it has been stuck for so long that a shutdown or a rebalance no longer waits for it.
//!
//! A *crash marker* is a write-back for an event that is suspected of crashing the relay. It counts a crash before the
//! event is sent, because a relay that crashes cannot count it afterwards.

mod locked;
mod retry;
mod settle_queue;
mod write_backs;
mod write_queue;

use std::sync::Arc;
use std::time::Duration;

use outbox_core::{
    Buckets, Change, Confirmed, Envelope, Ownership, StoreError, StoreErrorKind, WriteBack, WriteBackStatus,
};
use tokio::time::Instant;

use self::settle_queue::{Rejection, SettleQueue};
use self::write_backs::{clear_crash_marker, crash_marker, fail_permanently, retry_or_fail, retry_row_removal};
use self::write_queue::WriteQueue;
use super::command::{
    Acked, Command, History, MarkerResult, MarkerStatus, Purpose, Settled, Stop, StoreAction, StoreResult, Write,
    WriteKind,
};
use super::context::Context;
use super::event::due_at;
use super::queue::Load;
use super::window::InFlight;
use crate::telemetry::{BatchTimer, Counters, LogKind, StoreCall};

/// How long an acknowledged event waits to be settled, unless the window is half full. Events that are acknowledged
/// one by one then share a commit. If the relay crashes meanwhile, they are published again, but the window limits the
/// number of those duplicates.
///
/// The delay is multiplied by the number of pipelines (routes times relays), so that many pipelines together commit
/// about as often as one would.
const LINGER: Duration = Duration::from_millis(100);
const MAX_LINGER: Duration = Duration::from_secs(1);

/// Settles acknowledged events, and writes failures back to the store.
#[derive(Debug)]
pub(super) struct Completion {
    settles: SettleQueue,
    writes: WriteQueue,
    /// The current delay before a settle; see [`LINGER`].
    linger: Duration,
    /// When that delay ends, if it is running.
    linger_until: Option<Instant>,
    /// Why the history table last rejected a statement.
    history_error: String,
}

impl Completion {
    pub(super) fn new() -> Self {
        Self {
            settles: SettleQueue::new(),
            writes: WriteQueue::new(),
            linger: LINGER,
            linger_until: None,
            history_error: String::new(),
        }
    }

    /// Sets the number of pipelines that settle events of this outbox, in all relays.
    pub(super) fn set_pipelines(&mut self, pipelines: usize) {
        let pipelines = u32::try_from(pipelines).unwrap_or(u32::MAX);
        self.linger = LINGER.saturating_mul(pipelines).clamp(LINGER, MAX_LINGER);
    }

    /// Whether the settles have caught up. Stuck rows do not count, and neither do write-backs.
    pub(super) fn is_settled(&self) -> bool {
        self.settles.has_only_stuck_rows()
    }

    /// Whether the pipeline may stop. This is stricter than [`is_settled`](Self::is_settled): it also waits for the
    /// write-backs that can commit, and for stuck settles until they are stale.
    pub(super) fn is_finished(&self, now: Instant) -> bool {
        self.writes.is_drained() && self.settles.is_finished(now)
    }

    /// The number of write-backs that the database has rejected, and that wait for a retry.
    pub(super) fn rejected_writes(&self) -> usize {
        self.writes.rejected_count()
    }

    pub(super) fn deadlines(&self) -> [Option<Instant>; 3] {
        [self.linger_until, self.settles.next_due(), self.writes.next_due()]
    }

    /// Queues the settle or the write-back that carries out this action.
    pub(super) fn enqueue(&mut self, cx: &mut Context<'_>, mut in_flight: InFlight, action: StoreAction) {
        let event = &mut in_flight.event;

        match action {
            StoreAction::Settle => self.enqueue_settle(cx, in_flight),
            StoreAction::CountAttempt(error) => {
                let write_back = retry_or_fail(cx, event, &error);
                self.enqueue_write(write_back, in_flight, WriteKind::Ordinary);
            }
            StoreAction::FailPermanently { kind, reason } => {
                let write_back = fail_permanently(cx, event, kind, reason);
                self.enqueue_write(write_back, in_flight, WriteKind::Ordinary);
            }
            StoreAction::WriteCrashMarker(purpose) => {
                let write_back = crash_marker(cx, event);
                self.enqueue_write(write_back, in_flight, WriteKind::CrashMarker(purpose));
            }
            StoreAction::ClearCrashMarker => {
                let write_back = clear_crash_marker(event);
                self.enqueue_write(write_back, in_flight, WriteKind::Ordinary);
            }
            StoreAction::RemoveRetryRow => {
                let write_back = retry_row_removal(event);
                self.enqueue_write(write_back, in_flight, WriteKind::Ordinary);
            }
        }
    }

    fn enqueue_write(&mut self, write_back: WriteBack, in_flight: InFlight, kind: WriteKind) {
        self.writes.push(Write { write_back, in_flight, kind, rejections: 0, stuck_since: None });
    }

    /// Queues an acknowledged event to be settled, and lets the aggregate's next event be published.
    fn enqueue_settle(&mut self, cx: &mut Context<'_>, InFlight { event, permit }: InFlight) {
        let Envelope { id, event_id, created_at, .. } = event.envelope;

        Counters::increment(&cx.reporter.counters.published, 1);
        cx.reporter.counters.recorded.observe_delivery_latency(created_at);
        cx.reporter.observers.published(&event.envelope);

        cx.queue.finish(&event);
        cx.recovery.record_finished(id);

        self.linger_until.get_or_insert(cx.now + self.linger);
        let confirmed = Confirmed { id, event_id, retried: event.has_retry_row, locked: false };
        self.settles.push(Acked {
            confirmed,
            permit,
            timer: event.timer,
            was_history_rejected: false,
            stuck_since: None,
        });
    }

    /// Returns the next settle, if one is due. `is_urgent` skips all delays, because the pipeline waits for the result.
    pub(super) fn poll_settle(&mut self, cx: &Context<'_>, is_urgent: bool) -> Option<Command> {
        let is_lingering = self.linger_until.is_some_and(|until| cx.now < until);
        if is_lingering && !is_urgent && !cx.window.is_half_full() {
            return None;
        }

        // If the history table fails, events wait for it to recover. They must not stop the route, so they are settled
        // without a history row once they fill half of the window.
        let must_skip_history = |waiting: Load| is_urgent || cx.window.is_half_full_of(waiting.events, waiting.bytes);
        let (events, history) = self.settles.begin(cx.now, must_skip_history)?;

        self.linger_until = None;
        Some(Command::Settle { events, history })
    }

    /// Lets the next poll settle the acknowledged events without their usual delay.
    pub(super) fn stop_lingering(&mut self) {
        self.linger_until = None;
    }

    pub(super) fn poll_write(&mut self, now: Instant, ownership: &Arc<Ownership>) -> Option<Command> {
        let writes = self.writes.begin(now)?;
        Some(Command::WriteBack { ownership: Arc::clone(ownership), writes })
    }

    /// Handles the result of a settle. An error is a reason to stop the pipeline.
    pub(super) fn on_settled(
        &mut self,
        cx: &mut Context<'_>,
        events: Vec<Acked>,
        history: History,
        result: StoreResult<Settled>,
    ) -> Result<(), Stop> {
        match result {
            Ok(Settled { locked_ids }) => self.on_settle_committed(cx, events, history, locked_ids),
            Err(error) if is_history_rejection(&error, history) => self.on_history_rejected(cx, events, &error),
            Err(error) if is_rejection(&error) => self.on_settle_rejected(cx, events, history, &error),
            Err(error) if error.kind() == StoreErrorKind::Restarted => {
                self.drop_after_restart(cx, events);
                return Err(cx.stop_for_restart(&error));
            }
            Err(error) => {
                self.settles.put_back(events);
                cx.report_and_back_off(StoreCall::Settle, &error);
            }
        }
        Ok(())
    }

    /// Frees the events that a statement has settled, and keeps the locked ones for a retry.
    fn on_settle_committed(
        &mut self,
        cx: &mut Context<'_>,
        mut events: Vec<Acked>,
        history: History,
        mut locked_ids: Vec<i64>,
    ) {
        locked_ids.sort_unstable();
        for locked in events.extract_if(.., |acked| locked_ids.binary_search(&acked.confirmed.id).is_ok()) {
            self.mark_settle_stuck(cx, locked);
        }

        self.settles.on_deleted(&events, history);
        tracing::debug!(route = cx.config.name, events = events.len(), "deleted acknowledged events");
        if history == History::Skip {
            self.report_history_loss(cx, &events);
        }

        for acked in events {
            BatchTimer::record_settle(acked.timer.as_ref(), cx.now);
            release_and_forget(cx, acked);
        }

        self.report_settle_answered(cx);
    }

    fn on_history_rejected(&mut self, cx: &mut Context<'_>, events: Vec<Acked>, error: &StoreError) {
        self.settles.on_history_rejected(events, cx.now);
        self.history_error = error.to_string();
        self.report_settle_answered(cx);
    }

    /// Bisects a DELETE that the database rejected. Once the offending event is known, it is retried periodically.
    fn on_settle_rejected(&mut self, cx: &mut Context<'_>, events: Vec<Acked>, history: History, error: &StoreError) {
        if let Rejection::CausedBy(acked) = self.settles.on_delete_rejected(events, history) {
            if cx.reporter.take_log_permit(LogKind::Rejections, cx.now) {
                tracing::error!(
                    route = cx.config.name, id = acked.confirmed.id, event_id = %acked.confirmed.event_id, %error,
                    "failed to delete a delivered event; will retry, but a restart or takeover before then causes a \
                     duplicate"
                );
            }
            self.mark_settle_stuck(cx, acked);
        }

        self.report_settle_answered(cx);
    }

    /// Drops the events of a settle that found the database restarted or replaced. This pipeline then ends, and the
    /// next one reads them again, if the new server has them.
    fn drop_after_restart(&mut self, cx: &mut Context<'_>, events: Vec<Acked>) {
        self.settles.abort_statement();
        for acked in events {
            cx.window.release(acked.permit);
        }
    }

    /// Reports that the database is available, which is so even if it has rejected the settle.
    fn report_settle_answered(&self, cx: &mut Context<'_>) {
        cx.clear_error_and_backoff(StoreCall::Settle);
        self.report_stuck_rows(cx);
    }

    /// Retries an event's settle periodically. Meanwhile it counts for less in the window, so publishing goes on.
    fn mark_settle_stuck(&mut self, cx: &mut Context<'_>, mut acked: Acked) {
        cx.window.mark_stuck(&mut acked.permit);
        self.settles.mark_stuck([acked], cx.now);
    }

    /// Handles the result of a statement of write-backs.
    pub(super) fn on_written_back(
        &mut self,
        cx: &mut Context<'_>,
        writes: Vec<Write>,
        result: StoreResult<Vec<WriteBackStatus>>,
    ) -> WriteEffects {
        match result {
            Ok(statuses) => self.on_writes_committed(cx, writes, statuses),
            Err(error) if is_rejection(&error) => self.on_writes_rejected(cx, writes, &error),
            Err(error) => {
                self.writes.put_back(writes);
                cx.report_and_back_off(StoreCall::WriteBack, &error);
                WriteEffects::default()
            }
        }
    }

    /// Moves each event on, according to the status of its write-back.
    fn on_writes_committed(
        &mut self,
        cx: &mut Context<'_>,
        writes: Vec<Write>,
        statuses: Vec<WriteBackStatus>,
    ) -> WriteEffects {
        self.writes.on_finished();
        report_write_answered(cx);

        let mut effects = WriteEffects::default();
        for (write, status) in writes.into_iter().zip(statuses) {
            effects.is_lease_lost |= status == WriteBackStatus::Fenced;

            // The event of a crash marker returns to the dispatch stage, whatever the status.
            if let WriteKind::CrashMarker(purpose) = write.kind {
                let status = marker_status(status);
                effects.crash_marker = Some(MarkerResult { in_flight: write.in_flight, purpose, status });
                continue;
            }

            match status {
                WriteBackStatus::Done => apply_committed(cx, write),
                WriteBackStatus::Gone => cx.remove(write.in_flight),
                WriteBackStatus::Fenced => cx.requeue(write.in_flight),
                WriteBackStatus::Locked => {
                    // The aggregate waits for this write, so its other events are dropped from memory (spilled).
                    cx.queue.spill_until_written_back(write.in_flight.event.key);
                    self.writes.mark_stuck(write, cx.now);
                }
            }
        }

        self.report_stuck_rows(cx);
        effects
    }

    /// Bisects write-backs that the database rejected. Once the offending one is known, its aggregate waits for it.
    fn on_writes_rejected(&mut self, cx: &mut Context<'_>, mut writes: Vec<Write>, error: &StoreError) -> WriteEffects {
        // A crash marker that shares a statement is bisected like any other write, until it is alone.
        if let Some((in_flight, purpose)) = take_lone_crash_marker(&mut writes) {
            return self.on_marker_rejected(cx, in_flight, purpose, error);
        }

        report_write_answered(cx);

        let jitter = cx.rng.f64();
        if let Some(offending) = self.writes.on_rejected(writes, cx.now, jitter) {
            cx.queue.spill_until_written_back(offending.in_flight.event.key);
            log_rejected_write(cx, offending, error);
        }
        WriteEffects::default()
    }

    /// The whole route waits for a crash marker, so a rejected one is not retried here. The dispatch stage postpones
    /// the event instead, and goes on with others.
    fn on_marker_rejected(
        &mut self,
        cx: &mut Context<'_>,
        in_flight: InFlight,
        purpose: Purpose,
        error: &StoreError,
    ) -> WriteEffects {
        let error = format!("cannot record the attempt required for crash isolation: {error}");
        cx.log_event(&in_flight.event, "refused", &error, "event deferred; will retry");

        self.writes.on_finished();
        report_write_answered(cx);
        self.report_stuck_rows(cx);

        let marker = MarkerResult { in_flight, purpose, status: MarkerStatus::NotStored };
        WriteEffects { is_lease_lost: false, crash_marker: Some(marker) }
    }

    /// Gives up on the stuck rows and rejected write-backs of buckets that are being released to another relay. A
    /// bucket is released only once nothing of it is in flight, which these would prevent.
    pub(super) fn abandon_stuck_rows(&mut self, cx: &mut Context<'_>, buckets: Buckets) {
        for write in self.writes.abandon(buckets) {
            cx.requeue(write.in_flight);
        }

        for acked in self.settles.abandon(buckets, cx.now) {
            release_and_forget(cx, acked);
        }
    }

    /// Reports the number of stale rows, which operators see as locked events.
    fn report_stuck_rows(&self, cx: &mut Context<'_>) {
        let stale_rows = self.settles.stale_rows(cx.now) + self.writes.stale_rows(cx.now);
        let is_route_stopped = self.is_window_full_of_stuck_rows(cx);
        cx.reporter.report_locked_events(stale_rows, is_route_stopped, cx.now);
    }

    fn is_window_full_of_stuck_rows(&self, cx: &Context<'_>) -> bool {
        // The window knows only of stuck settles. Its `active_events` are all others, including stuck write-backs.
        let are_all_stuck = cx.window.active_events() <= self.writes.stuck_count();
        cx.window.free_events() == 0 && are_all_stuck
    }

    fn report_history_loss(&self, cx: &mut Context<'_>, events: &[Acked]) {
        Counters::increment(&cx.reporter.counters.history_lost, events.len());

        if cx.reporter.take_log_permit(LogKind::History, cx.now) {
            tracing::error!(
                route = cx.config.name,
                events = events.len(),
                event_id = events.first().map(|acked| acked.confirmed.event_id.to_string()),
                error = self.history_error,
                "events were delivered but could not be recorded in the history"
            );
        }
    }
}

/// What a statement of write-backs means for the other stages.
#[derive(Debug, Default)]
pub(super) struct WriteEffects {
    /// Whether the store ignored a write, because this relay no longer owns its event.
    pub(super) is_lease_lost: bool,
    pub(super) crash_marker: Option<MarkerResult>,
}

/// Whether the database is available, but has rejected the statement because of its rows.
fn is_rejection(error: &StoreError) -> bool {
    error.kind() == StoreErrorKind::Failed
}

/// Whether a settle failed because its events could not be copied to the history table.
fn is_history_rejection(error: &StoreError, history: History) -> bool {
    error.kind() == StoreErrorKind::HistoryRefused && history == History::Keep
}

/// Frees the permit of an acknowledged event that this stage is done with, and lets the queue forget it.
fn release_and_forget(cx: &mut Context<'_>, acked: Acked) {
    cx.window.release(acked.permit);
    cx.queue.forget(acked.confirmed.id);
}

/// Reports that the database is available, which is so even if it has rejected the write-backs. Unlike the answer to a
/// settle, this does not shorten the backoff after the store's next failure.
fn report_write_answered(cx: &mut Context<'_>) {
    cx.reporter.clear_store_error(StoreCall::WriteBack);
}

/// If the only write is a crash marker, removes it, and returns its event and why that is to be published.
fn take_lone_crash_marker(writes: &mut Vec<Write>) -> Option<(InFlight, Purpose)> {
    let [only] = writes.as_slice() else { return None };
    let WriteKind::CrashMarker(purpose) = &only.kind else { return None };

    let purpose = purpose.clone();
    Some((writes.remove(0).in_flight, purpose))
}

fn marker_status(status: WriteBackStatus) -> MarkerStatus {
    match status {
        WriteBackStatus::Done => MarkerStatus::Stored,
        WriteBackStatus::Gone => MarkerStatus::EventGone,
        WriteBackStatus::Fenced | WriteBackStatus::Locked => MarkerStatus::NotStored,
    }
}

fn log_rejected_write(cx: &mut Context<'_>, write: &Write, error: &StoreError) {
    if cx.reporter.take_log_permit(LogKind::Rejections, cx.now) {
        let Envelope { id, event_id, event_type, aggregate_type, aggregate_id, .. } = &write.in_flight.event.envelope;
        tracing::error!(
            route = cx.config.name, id, %event_id, event_type, aggregate_type, aggregate_id,
            attempt = write.write_back.attempts, kind = write.write_back.kind, %error,
            "failed to record the outcome of an event; its aggregate waits while the write is retried"
        );
    }
}

/// Applies a committed write-back to its event, which then returns to the queue unless it is a dead letter.
fn apply_committed(cx: &mut Context<'_>, write: Write) {
    let Write { write_back, mut in_flight, .. } = write;
    let event = &mut in_flight.event;
    let counters = &cx.reporter.counters;

    cx.reporter.observers.wrote_back(&event.envelope, &write_back);

    match write_back.change {
        Change::Dead => {
            Counters::increment(&counters.dead_letters, 1);
            counters.recorded.count_dead_letter(write_back.kind);
            BatchTimer::record_settle(event.timer.as_ref(), cx.now);
            cx.remove(in_flight);
            return;
        }
        Change::Block => {
            Counters::increment(&counters.blocked, 1);
            event.has_retry_row = true;
            event.block(cx.now);
        }
        Change::Retry { delay } => {
            event.has_retry_row = true;
            // The delay starts after the commit, so the retry is never earlier than the due time in the database.
            event.not_before = Some(due_at(delay, cx.now));
        }
        // This has cleared a crash marker. The store keeps the retry row only if the event has used an attempt.
        Change::Acquit => event.has_retry_row = event.attempts > 0,
    }

    cx.requeue(in_flight);
}
