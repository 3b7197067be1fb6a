//! Applies the results of write-backs: an event's retry, dead letter, block or crash count.
//!
//! [`WriteQueue`] chooses the writes of each statement. The rest of an event's aggregate waits until its write-back
//! has committed. The event then returns to the buffer (`cx.buffer`), unless it has left the outbox.
//!
//! After a crash marker, the event returns to the dispatch stage instead, and is published. If the relay survives, the
//! event's outcome clears the marker.

use outbox_core::{Change, Envelope, RetryWait, StoreError, WriteBackStatus};

use super::write_queue::WriteQueue;
use crate::engine::command::{MarkerResult, Write};
use crate::engine::context::Context;
use crate::engine::failure::Retry;
use crate::telemetry::{BatchTimer, LiveCounters, LogKind};

const LOG_TARGET: &str = "outbox_relay::engine::completion";

/// Moves each event on, according to the status of its write-back.
pub(super) fn on_committed(
    cx: &mut Context<'_>,
    pending: &mut WriteQueue,
    writes: Vec<Write>,
    statuses: Vec<WriteBackStatus>,
) -> WriteEffects {
    pending.end_without_retry();

    let mut effects = WriteEffects::default();
    for (write, status) in writes.into_iter().zip(statuses) {
        // The store ignores a write if this relay no longer owns the event.
        effects.is_lease_lost |= status == WriteBackStatus::Fenced;

        // The event of a crash marker returns to the dispatch stage, whatever the status, with the `purpose` for which
        // it was to be published. Suspects are published one at a time, so there is at most one marker.
        if let Some(purpose) = write.marker_for {
            effects.crash_marker = Some(MarkerResult { in_flight: write.in_flight, purpose, status: Some(status) });
            continue;
        }

        match status {
            WriteBackStatus::Done => apply_committed(cx, write),
            WriteBackStatus::Gone => cx.remove(write.in_flight),
            WriteBackStatus::Fenced => cx.requeue(write.in_flight),
            WriteBackStatus::Locked => {
                // The aggregate waits for this write, so its other events are dropped from memory (spilled).
                cx.buffer.spill_until_written_back(write.in_flight.event.key);
                pending.mark_stuck(write, cx.now);
            }
        }
    }

    effects
}

/// Handles a statement that the database rejected. Its writes are retried, unless it held only a crash marker, whose
/// result is then returned.
pub(super) fn on_rejected(
    cx: &mut Context<'_>,
    pending: &mut WriteQueue,
    mut writes: Vec<Write>,
    error: &StoreError,
) -> Option<MarkerResult> {
    // The whole route waits for a crash marker, so a rejected one is not retried. The dispatch stage postpones the
    // event instead, and goes on with others.
    if let [Write { marker_for, .. }] = writes.as_mut_slice()
        && let Some(purpose) = marker_for.take()
    {
        let in_flight = writes.pop()?.in_flight;
        let error = format!("cannot record the attempt required for crash isolation: {error}");
        cx.log_event(&in_flight.event, "refused", &error, "event deferred; will retry");

        pending.end_without_retry();
        return Some(MarkerResult { in_flight, purpose, status: None });
    }

    // The statements get ever smaller, until the offending write fails alone. Its aggregate then waits, as for a lock.
    let jitter = cx.rng.f64();
    if let Some(offending) = pending.end_and_retry(writes, cx.now, jitter) {
        cx.buffer.spill_until_written_back(offending.in_flight.event.key);
        log_rejected_write(cx, offending, error);
    }
    None
}

/// What a statement of write-backs means for the other stages.
#[derive(Debug, Default)]
pub(in crate::engine) struct WriteEffects {
    /// Whether the store ignored a write, because this relay no longer owns its event.
    pub(in crate::engine) is_lease_lost: bool,
    pub(in crate::engine) crash_marker: Option<MarkerResult>,
}

fn log_rejected_write(cx: &mut Context<'_>, write: &Write, error: &StoreError) {
    if cx.reporter.take_log_permit(LogKind::Rejections, cx.now) {
        let Envelope { id, event_id, event_type, aggregate_type, aggregate_id, .. } = &write.in_flight.event.envelope;
        tracing::error!(
            target: LOG_TARGET,
            route = cx.config.name, id, %event_id, event_type, aggregate_type, aggregate_id,
            attempt = write.write_back.attempts, kind = write.write_back.kind, %error,
            "failed to record the outcome of an event; its aggregate waits while the write is retried"
        );
    }
}

/// Applies a committed write-back to its event, which returns to the buffer unless it is a dead letter.
fn apply_committed(cx: &mut Context<'_>, write: Write) {
    let Write { write_back, mut in_flight, .. } = write;
    let event = &mut in_flight.event;
    let counters = &cx.reporter.counters;

    // Observers are not told of a failure that changes nothing for them, such as that of a probe.
    let is_news = match write_back.change {
        Change::Retry { .. } => write_back.attempts > event.attempts,
        Change::Block { .. } => !event.is_blocked || write_back.kind == RetryWait::CRASH,
        Change::Dead | Change::Acquit => true,
    };
    if is_news {
        cx.reporter.observers.wrote_back(&event.envelope, &write_back);
    }

    match write_back.change {
        Change::Dead => {
            LiveCounters::increment(&counters.dead_letters, 1);
            counters.recorded.count_dead_letter(write_back.kind);
            BatchTimer::record_settle(event.timer.as_ref(), cx.now);
            cx.remove(in_flight);
            return;
        }
        Change::Retry { delay } | Change::Block { delay } => {
            let is_blocked = matches!(write_back.change, Change::Block { .. });
            LiveCounters::increment(&counters.blocked, usize::from(is_blocked && !event.is_blocked));
            event.is_blocked = is_blocked;
            event.attempts = write_back.attempts;
            event.has_retry_row = true;

            // The metric of how long a read's events take to deliver does not include retry delays.
            event.timer = None;

            // An event that breaks the connection interrupts all others, so it is not sent as a probe.
            let wait = match RetryWait::of(write_back.kind, is_blocked) {
                RetryWait::Backoff if event.suspicion.has_lost_ack() => RetryWait::Delay,
                wait => wait,
            };

            let is_own_failure = event.failures.as_ref().is_none_or(|failures| failures.unproven == 0);

            // The delay starts after the commit, so the attempt is never earlier than the due time in the database.
            event.retry = Some(Retry::new(wait, delay, is_own_failure, cx.config, cx.now));
        }
        // This change clears a crash marker. The retry row remains only if the event has also used an attempt.
        Change::Acquit => {
            event.has_retry_row = event.attempts > 0 || event.is_blocked;
            if !event.has_retry_row {
                event.retry = None;
            }
        }
    }
    cx.requeue(in_flight);
}
