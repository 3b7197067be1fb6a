//! Decides when the next read of new events is due, and how many it asks for.
//!
//! Reads follow each other at once while there is a backlog, and after a short delay while events trickle in. Once a
//! read finds nothing, the schedule sleeps until the next wakeup.

use std::time::Duration;

use outbox_core::ReadBatch;
use tokio::time::Instant;

use super::size::FetchSize;
use crate::engine::context::Context;

/// After a read that found events, the next read waits twice that read's duration, within these bounds. Events that
/// arrive one by one are then read in batches, and a slow database gets fewer reads.
const MIN_LINGER: Duration = Duration::from_millis(2);
const MAX_LINGER: Duration = Duration::from_secs(1);

/// The interval between reads while nothing can be published. Reads must continue, because they detect a database
/// failover or restore, which invalidates the buffered events.
const OUTAGE_READ_INTERVAL: Duration = Duration::from_secs(2);

/// The timing and size of the reads of new events.
#[derive(Debug)]
pub(super) struct ReadSchedule {
    /// When the next read is due, or `None` while asleep.
    next_read: Option<Instant>,
    size: FetchSize,
    /// Whether the last read stopped at one of its limits, before the end of the outbox.
    has_backlog: bool,
}

impl ReadSchedule {
    /// The first read is due at once.
    pub(super) fn new(cx: &Context<'_>) -> Self {
        let size = FetchSize::new(cx.config.batch_size, cx.config.queue_events);
        Self { next_read: Some(cx.now), size, has_backlog: false }
    }

    pub(super) fn next_read(&self) -> Option<Instant> {
        self.next_read
    }

    pub(super) fn size(&self) -> &FetchSize {
        &self.size
    }

    pub(super) fn has_backlog(&self) -> bool {
        self.has_backlog
    }

    pub(super) fn is_due(&self, cx: &Context<'_>, can_publish: bool, since_last_read: Duration) -> bool {
        // While the events that are already buffered cannot be published, there is no hurry to read more.
        let is_in_outage = !can_publish && cx.buffer.has_ready();
        if is_in_outage && since_last_read < OUTAGE_READ_INTERVAL {
            return false;
        }

        self.next_read.is_some_and(|at| at <= cx.now)
    }

    /// Replaces the time of the next read.
    pub(super) fn read_at(&mut self, at: Instant) {
        self.next_read = Some(at);
    }

    pub(super) fn sleep(&mut self) {
        self.next_read = None;
    }

    /// Makes a read due now, unless one is already scheduled.
    pub(super) fn wake(&mut self, now: Instant) {
        self.next_read.get_or_insert(now);
    }

    /// Schedules the read that follows one which `took` this long to return `batch`.
    pub(super) fn record_read(&mut self, batch: &ReadBatch, took: Duration, now: Instant) {
        self.size.record(batch.events.len(), batch.complete);
        self.has_backlog = !batch.complete;

        if self.has_backlog {
            self.read_at(now);
        } else if batch.events.is_empty() {
            self.sleep();
        } else {
            self.read_at(now + (2 * took).clamp(MIN_LINGER, MAX_LINGER));
        }
    }
}
