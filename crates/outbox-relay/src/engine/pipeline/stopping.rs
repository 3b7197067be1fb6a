//! Why a pipeline is stopping, and how long it waits for its calls in flight.

use std::time::Duration;

use tokio::time::Instant;

use crate::engine::command::Stop;
use crate::engine::context::Context;
use crate::telemetry::LiveCounters;

const LOG_TARGET: &str = "outbox_relay::engine::pipeline";

/// How long a relay waits for its calls when it yields. A publish that still hangs may arrive later, as a duplicate,
/// which can also happen when a lease expires.
const YIELD_GRACE: Duration = Duration::from_secs(1);

/// The state of a pipeline that starts no new work.
#[derive(Debug, Clone, Copy)]
pub(super) struct Stopping {
    reason: Stop,
    /// When the pipeline ends even if calls are still in flight, or `None` to wait for them all.
    grace_ends: Option<Instant>,
}

impl Stopping {
    /// Begins to stop for a reason that the pipeline has found itself.
    pub(super) fn begin(cx: &Context<'_>, reason: Stop, owns_buckets: bool) -> Self {
        if reason == Stop::LeaseLost && owns_buckets {
            LiveCounters::increment(&cx.reporter.counters.lease_losses, 1);
            tracing::warn!(
                target: LOG_TARGET,
                route = cx.config.name,
                "lost the route lease; another relay may have taken over"
            );
        }

        let grace_ends = if reason == Stop::Yielded { Some(cx.now + YIELD_GRACE) } else { None };
        Self { reason, grace_ends }
    }

    /// Shutdown replaces the reason of an `earlier` stop, but keeps its grace period if it has one.
    pub(super) fn for_shutdown(earlier: Option<Self>, now: Instant, grace: Duration) -> Self {
        let grace_ends = earlier.and_then(Self::grace_ends).unwrap_or(now + grace);
        Self { reason: Stop::Shutdown, grace_ends: Some(grace_ends) }
    }

    pub(super) fn reason(self) -> Stop {
        self.reason
    }

    pub(super) fn grace_ends(self) -> Option<Instant> {
        self.grace_ends
    }

    pub(super) fn is_grace_over(self, now: Instant) -> bool {
        self.grace_ends.is_some_and(|ends| now >= ends)
    }

    /// Reports that the pipeline has stopped, and what it has left unfinished.
    pub(super) fn report_stopped(self, cx: &mut Context<'_>, calls_in_flight: usize) {
        if calls_in_flight > 0 && self.reason == Stop::Shutdown {
            tracing::warn!(
                target: LOG_TARGET,
                route = cx.config.name,
                calls = calls_in_flight,
                shutdown_grace = ?cx.config.shutdown_grace,
                "cancelling calls that outlasted shutdown_grace; their events will be delivered again"
            );
        }

        cx.reporter.set_isolates_crash(false);

        let acked_but_not_deleted = cx.window.stuck_events();
        cx.reporter.on_pipeline_stopped(acked_but_not_deleted);
    }
}
