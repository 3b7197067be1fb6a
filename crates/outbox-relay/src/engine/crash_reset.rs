//! Resets the crash counts that the store keeps for the buckets of crashed relays.
//!
//! `Recovery` tracks the events that this relay inherits with such a bucket. Once the relay has survived them all, the
//! count is reset.

use std::time::Duration;

use outbox_core::Buckets;
use tokio::time::Instant;

use super::command::StoreResult;
use super::context::Context;
use crate::telemetry::StoreCall;

/// How often to stop tracking the inherited events that wait for a retry or an operator.
const PRUNE_INTERVAL: Duration = Duration::from_secs(1);

/// The progress of the call that resets crash counts. One is in flight at a time.
#[derive(Debug)]
pub(super) struct CrashReset {
    is_in_flight: bool,
    next_prune: Instant,
}

impl CrashReset {
    pub(super) fn new(now: Instant) -> Self {
        Self { is_in_flight: false, next_prune: now + PRUNE_INTERVAL }
    }

    /// When to call [`prune_inherited`](Self::prune_inherited), if any bucket has a crash count.
    pub(super) fn deadline(&self, cx: &Context<'_>) -> Option<Instant> {
        cx.recovery.is_active().then_some(self.next_prune)
    }

    /// From time to time, stops tracking the inherited events that wait for a retry or an operator. They would
    /// otherwise delay the reset.
    pub(super) fn prune_inherited(&mut self, cx: &mut Context<'_>) {
        if self.is_in_flight || !cx.recovery.is_active() || cx.now < self.next_prune {
            return;
        }

        self.next_prune = cx.now + PRUNE_INTERVAL;
        cx.recovery.retain_inherited(|key| cx.buffer.is_progressing(key));
    }

    /// Begins a reset if no inherited event is left, and returns the buckets for which the caller must now send it.
    pub(super) fn try_begin(&mut self, cx: &Context<'_>) -> Option<Buckets> {
        if self.is_in_flight {
            return None;
        }

        let buckets = cx.recovery.recovered_buckets()?;
        self.is_in_flight = true;
        Some(buckets)
    }

    /// Handles the result of the reset. If it has succeeded, the events of these buckets are no longer suspected.
    pub(super) fn end(&mut self, cx: &mut Context<'_>, buckets: Buckets, result: StoreResult<()>) {
        self.is_in_flight = false;
        if let Err(error) = result {
            cx.report_and_back_off(StoreCall::ResetCrashes, &error);
            return;
        }

        cx.reporter.clear_store_error(StoreCall::ResetCrashes);
        cx.recovery.stop_tracking(buckets);
        cx.buffer.set_suspect_buckets(cx.recovery.suspect_buckets(), cx.now);
    }
}
