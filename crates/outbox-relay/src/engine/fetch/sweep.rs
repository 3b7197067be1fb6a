//! Schedules the periodic sweep of the whole table.
//!
//! The sweep runs once per interval, until it reaches the end of the table or has scanned [`ROWS_PER_RUN`] rows. The
//! next run continues there. Events that wait behind a blocked one therefore lengthen a sweep, but add no load.

use std::time::Duration;

use outbox_core::SweepPage;
use tokio::time::Instant;

use crate::engine::context::Context;
use crate::engine::event::AggregateHash;
use crate::telemetry::{LiveCounters, LogKind};

const LOG_TARGET: &str = "outbox_relay::engine::fetch";

const RETRY_DELAY: Duration = Duration::from_secs(5);

/// A run ends with the page that brings it to this many rows. Pages that have missed events do not count, so that many
/// such events are found quickly.
const ROWS_PER_RUN: usize = 10_000;

/// A run is followed by a pause of at least this many times its duration, up to [`MAX_PAUSE`]. It can be slow with few
/// rows, because it also passes deleted rows that are not yet vacuumed.
const PAUSE_FACTOR: u32 = 50;
const MAX_PAUSE: Duration = Duration::from_secs(15 * 60);

/// The progress of the sweep, which reads one page at a time.
#[derive(Debug)]
pub(super) struct Sweep {
    interval: Duration,
    due: Instant,
    /// The next page starts after this row ID.
    after: i64,
    /// When the current run started, or continued after a failure.
    started: Option<Instant>,
    /// The current run's count towards [`ROWS_PER_RUN`].
    rows: usize,
}

impl Sweep {
    pub(super) fn new(interval: Duration, now: Instant) -> Self {
        Self { interval, due: now + interval, after: 0, started: None, rows: 0 }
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

    /// Records where the next page starts, and schedules the next run if this page was the last of its run.
    pub(super) fn end_page(&mut self, page: &SweepPage, has_missed_events: bool, now: Instant) {
        self.after = page.next.unwrap_or(0);
        if !has_missed_events {
            self.rows += page.scanned_rows;
        }
        if page.next.is_some() && self.rows < ROWS_PER_RUN {
            return;
        }

        self.rows = 0;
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

/// Handles an event that the sweep has found, and that is not in memory. Unless the buffer has spilled it, reads have
/// missed it. Returns whether they have.
pub(super) fn reload_if_missed(cx: &mut Context<'_>, id: i64, aggregate: AggregateHash) -> bool {
    if cx.buffer.is_spilled(aggregate, id) {
        return false;
    }
    cx.buffer.reload_missed(aggregate, id);

    LiveCounters::increment(&cx.reporter.counters.late_full_sweep, 1);
    if cx.reporter.take_log_permit(LogKind::Sweep, cx.now) {
        tracing::error!(
            target: LOG_TARGET,
            route = cx.config.name,
            id,
            "only the full sweep found this event; please report this bug"
        );
    }
    true
}
