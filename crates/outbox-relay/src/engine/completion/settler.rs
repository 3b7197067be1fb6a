//! Settles acknowledged events, and may copy them to an optional history table.
//!
//! [`SettleQueue`] chooses the events of each statement. This module decides when one starts, and applies its result to
//! the rest of the pipeline. Until its deletion has committed, an event keeps its permit in the window.

use std::time::Duration;

use outbox_core::{Buckets, Confirmed, Envelope, StoreError};
use tokio::time::Instant;

use super::settle_queue::SettleQueue;
use crate::engine::command::{Acked, Command};
use crate::engine::context::Context;
use crate::engine::window::InFlight;
use crate::telemetry::{BatchTimer, LiveCounters, LogKind};

const LOG_TARGET: &str = "outbox_relay::engine::completion";

/// How long an acknowledged event waits to be settled, unless the window is half full. Events that are acknowledged
/// one by one then share a commit. If the relay crashes meanwhile, they are published again, but the window limits the
/// number of those duplicates.
///
/// The delay is multiplied by the number of pipelines (routes times relays), so that many pipelines together commit
/// about as often as one would.
const LINGER: Duration = Duration::from_millis(100);
const MAX_LINGER: Duration = Duration::from_secs(1);

/// Takes care of an event from its acknowledgement until its row is deleted.
#[derive(Debug)]
pub(super) struct Settler {
    pub(super) pending: SettleQueue,
    /// The current delay before a settle; see [`LINGER`].
    linger: Duration,
    /// When that delay ends, if it is running.
    pub(super) linger_until: Option<Instant>,
}

impl Settler {
    pub(super) fn new() -> Self {
        Self { pending: SettleQueue::new(), linger: LINGER, linger_until: None }
    }

    /// Adapts the delay before a settle to the number of pipelines that settle events of this outbox, in all relays.
    pub(super) fn adapt_linger(&mut self, pipelines: usize) {
        let pipelines = u32::try_from(pipelines).unwrap_or(u32::MAX);
        self.linger = LINGER.saturating_mul(pipelines).clamp(LINGER, MAX_LINGER);
    }

    /// Takes an acknowledged event to be settled.
    pub(super) fn push(&mut self, cx: &mut Context<'_>, InFlight { event, permit }: InFlight) {
        let Envelope { id, event_id, created_at, .. } = event.envelope;

        LiveCounters::increment(&cx.reporter.counters.published, 1);
        cx.reporter.counters.recorded.observe_delivery_latency(created_at);
        cx.reporter.observers.published(&event.envelope);

        if event.is_blocked && cx.reporter.take_log_permit(LogKind::Unblocked, cx.now) {
            let Envelope { event_type, aggregate_type, aggregate_id, attempt, .. } = &event.envelope;
            tracing::info!(
                target: LOG_TARGET,
                route = cx.config.name, %event_id, event_type, aggregate_type, aggregate_id, attempt,
                "a blocked event was delivered; its aggregate continues"
            );
        }

        // The aggregate's next event may be published at once. It need not wait for the DELETE.
        cx.buffer.finish(&event);

        // If the event was taken over from a crashed relay, crash recovery no longer waits for it.
        cx.recovery.record_finished(id);

        // `retried` has the store delete the event's row in the retries table too. No DELETE has found it `locked` yet.
        let confirmed = Confirmed { id, event_id, retried: event.has_retry_row, locked: false };
        self.linger_until.get_or_insert(cx.now + self.linger);
        self.pending.push(Acked { confirmed, permit, timer: event.timer, stuck_since: None });
    }

    /// Returns the next settle, if one is due. `is_urgent` skips all delays, because the pipeline waits for the result.
    pub(super) fn poll(&mut self, cx: &Context<'_>, is_urgent: bool) -> Option<Command> {
        let is_lingering = self.linger_until.is_some_and(|until| cx.now < until);
        if is_lingering && !is_urgent && !cx.window.is_half_full() {
            return None;
        }

        let events = self.pending.begin(cx.now)?;

        self.linger_until = None;
        Some(Command::Settle { events })
    }

    /// Frees the events that a statement has deleted, and keeps the locked ones for a retry.
    pub(super) fn on_committed(&mut self, cx: &mut Context<'_>, events: Vec<Acked>, mut locked_ids: Vec<i64>) {
        locked_ids.sort_unstable();
        let mut deleted = events;
        for locked in deleted.extract_if(.., |acked| locked_ids.binary_search(&acked.confirmed.id).is_ok()) {
            self.mark_stuck(cx, locked);
        }

        self.pending.on_deleted();
        tracing::debug!(
            target: LOG_TARGET,
            route = cx.config.name,
            events = deleted.len(),
            "deleted acknowledged events"
        );

        for acked in deleted {
            BatchTimer::record_settle(acked.timer.as_ref(), cx.now);
            release(cx, acked);
        }
    }

    /// Retries a rejected DELETE in smaller statements. Once the offending row is known, it is stuck.
    pub(super) fn on_delete_rejected(&mut self, cx: &mut Context<'_>, events: Vec<Acked>, error: &StoreError) {
        let Some(offending) = self.pending.on_delete_rejected(events) else { return };

        if cx.reporter.take_log_permit(LogKind::Rejections, cx.now) {
            let Confirmed { id, event_id, .. } = offending.confirmed;
            tracing::error!(
                target: LOG_TARGET,
                route = cx.config.name, id, %event_id, %error,
                "failed to delete a delivered event; will retry, but a restart or takeover before then causes a \
                 duplicate"
            );
        }
        self.mark_stuck(cx, offending);
    }

    /// Drops the events of a settle that found the database restarted or replaced. This pipeline then ends, and the
    /// next one reads them again, if the new server has them.
    pub(super) fn on_database_restarted(&mut self, cx: &mut Context<'_>, events: Vec<Acked>) {
        self.pending.on_aborted();

        // Unlike `release`, this keeps the record of their IDs, which ends with the pipeline anyway.
        for acked in events {
            cx.window.release(acked.permit);
        }
    }

    /// Gives up the stale rows of these buckets. The next owner publishes their events again.
    pub(super) fn abandon(&mut self, cx: &mut Context<'_>, buckets: Buckets) {
        for acked in self.pending.abandon(buckets, cx.now) {
            release(cx, acked);
        }
    }

    /// Retries an event's settle periodically. Meanwhile it counts for less in the window, so publishing goes on.
    fn mark_stuck(&mut self, cx: &mut Context<'_>, mut acked: Acked) {
        cx.window.mark_stuck(&mut acked.permit);
        self.pending.mark_stuck(acked, cx.now);
    }
}

/// Frees an event's permit, and drops the record of its ID, which has kept the row from being read again.
fn release(cx: &mut Context<'_>, acked: Acked) {
    cx.window.release(acked.permit);
    cx.buffer.forget(acked.confirmed.id);
}
