//! Schedules the periodic sweep of the whole table.

use std::time::Duration;

use tokio::time::Instant;

use crate::engine::context::Context;
use crate::engine::event::AggregateHash;
use crate::telemetry::{LiveCounters, LogKind};

const LOG_TARGET: &str = "outbox_relay::engine::fetch";

const RETRY_DELAY: Duration = Duration::from_secs(5);

/// A sweep is followed by a pause of at least this many times its duration, up to [`MAX_PAUSE`].
const PAUSE_FACTOR: u32 = 50;
const MAX_PAUSE: Duration = Duration::from_secs(15 * 60);

/// The progress of the sweep, which reads one page at a time.
#[derive(Debug)]
pub(super) struct Sweep {
    interval: Duration,
    due: Instant,
    /// The next page starts after this row ID.
    after: i64,
    /// When the current sweep started, or continued after a failure.
    started: Option<Instant>,
}

impl Sweep {
    pub(super) fn new(interval: Duration, now: Instant) -> Self {
        Self { interval, due: now + interval, after: 0, started: None }
    }

    /// When the next page is due.
    pub(super) fn due(&self) -> Instant {
        self.due
    }

    /// Returns the row ID after which the page starts.
    pub(super) fn begin_page(&mut self, now: Instant) -> i64 {
        self.started.get_or_insert(now);
        self.after
    }

    /// Records where the next page starts, or schedules the next sweep if this page was the last.
    pub(super) fn end_page(&mut self, next: Option<i64>, now: Instant) {
        if let Some(after) = next {
            self.after = after;
            return;
        }

        self.after = 0;
        if let Some(started) = self.started.take() {
            let pause = (now - started).saturating_mul(PAUSE_FACTOR).min(MAX_PAUSE);
            self.due = now + self.interval.max(pause);
        }
    }

    /// Schedules a retry of the same page.
    pub(super) fn record_failure(&mut self, now: Instant) {
        self.started = None;
        self.due = now + RETRY_DELAY;
    }
}

/// Handles an event that the sweep has found, and that is not in memory. Unless the queue has spilled it, reads have
/// missed it.
pub(super) fn reload_if_missed(cx: &mut Context<'_>, id: i64, aggregate: AggregateHash) {
    if cx.queue.is_spilled(aggregate, id) {
        return;
    }
    cx.queue.reload_missed(aggregate, id);

    LiveCounters::increment(&cx.reporter.counters.late_full_sweep, 1);
    if cx.reporter.take_log_permit(LogKind::Sweep, cx.now) {
        tracing::error!(
            target: LOG_TARGET,
            route = cx.config.name,
            id,
            "only the full sweep found this event; please report this bug"
        );
    }
}
