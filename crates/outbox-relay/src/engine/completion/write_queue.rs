//! Batches write-backs.
//!
//! The completion stage calls [`WriteQueue::begin`] for the next statement, and then reports how it has
//! ended. If the database rejects a statement, its size is halved until the offending row fails alone. That
//! row is then retried alone with a backoff, so that it does not hold up the others.

use std::time::Duration;

use outbox_core::{Backoff, Bisect, Buckets};
use tokio::time::Instant;

use super::locked::{StuckRows, is_stale};
use crate::engine::command::Write;
use crate::engine::deadline::earlier;

/// Rows per statement. Each may carry 4 KiB of error text.
const MAX_WRITES: usize = 500;

const REJECTED_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// Replaces the error text of a rejected write-back, in case the text is what the database rejects.
const PLAIN_REASON: &str = "the error text could not be stored; see the relay's log";

/// The write-backs that have not committed.
#[derive(Debug)]
pub(super) struct WriteQueue {
    waiting: Vec<Write>,
    /// The number of rows per statement.
    batch_size: Bisect,
    in_flight: bool,
    rejected: Vec<Rejected>,
    /// A rejected write-back has had its turn, so new ones go next.
    retried_last: bool,
    stuck: StuckRows<Write>,
}

impl WriteQueue {
    pub(super) fn new() -> Self {
        Self {
            waiting: Vec::new(),
            batch_size: Bisect::new(MAX_WRITES),
            in_flight: false,
            rejected: Vec::new(),
            retried_last: false,
            stuck: StuckRows::new(),
        }
    }

    pub(super) fn push(&mut self, write: Write) {
        self.waiting.push(write);
    }

    /// Whether the pipeline may stop. It does not wait for write-backs that were rejected or found their row locked.
    pub(super) fn may_stop(&self) -> bool {
        self.waiting.is_empty() && !self.in_flight
    }

    pub(super) fn rejected_count(&self) -> usize {
        self.rejected.len()
    }

    pub(super) fn stuck_count(&self) -> usize {
        self.stuck.rows().len()
    }

    pub(super) fn stale_count(&self, now: Instant) -> usize {
        self.stuck.rows().iter().filter(|write| is_stale(write.stuck_since, now)).count()
    }

    /// Removes and returns these buckets' write-backs that the database rejected or that wait for a row lock.
    pub(super) fn abandon(&mut self, buckets: Buckets) -> Vec<Write> {
        let rejected = self.rejected.extract_if(.., |rejected| buckets.contains(rejected.write.write_back.bucket));
        let locked = self.stuck.remove(|write| buckets.contains(write.write_back.bucket));
        rejected.map(|rejected| rejected.write).chain(locked).collect()
    }

    pub(super) fn next_due(&self) -> Option<Instant> {
        let next_retry = self.rejected.iter().map(|rejected| rejected.due).min();
        earlier(next_retry, self.stuck.next_due())
    }

    /// Returns the rows of the next statement. One statement runs at a time.
    pub(super) fn begin(&mut self, now: Instant) -> Option<Vec<Write>> {
        if self.in_flight {
            return None;
        }

        let writes = self.stuck.take_due(MAX_WRITES, now).or_else(|| self.take_next(now));
        self.in_flight = writes.is_some();
        writes
    }

    /// Takes the next write-backs that do not wait for a row lock. Retries of rejected write-backs alternate with
    /// batches of new ones, so that neither starves.
    fn take_next(&mut self, now: Instant) -> Option<Vec<Write>> {
        let due = self.rejected.iter().position(|rejected| rejected.due <= now);
        let may_retry = !self.retried_last || self.waiting.is_empty();

        let writes = match due {
            Some(index) if may_retry => vec![self.rejected.swap_remove(index).write],
            _ if self.waiting.is_empty() => return None,
            _ => {
                let count = self.waiting.len().min(self.batch_size.size());
                self.waiting.drain(..count).collect()
            }
        };

        // While a retry is due, the turn passes back and forth.
        self.retried_last = due.is_some() && !self.retried_last;
        Some(writes)
    }

    /// Records that the running statement has ended, and that none of its rows needs bisecting.
    pub(super) fn end_without_retry(&mut self) {
        self.in_flight = false;
        self.batch_size.succeeded();
    }

    /// Keeps a write-back whose row another transaction has locked, to retry it later.
    pub(super) fn mark_stuck(&mut self, mut write: Write, now: Instant) {
        write.stuck_since.get_or_insert(now);
        self.stuck.add(write, now);
    }

    /// Takes back the writes of a statement that failed for a reason unrelated to its rows. They stay first in line.
    pub(super) fn on_outage(&mut self, writes: Vec<Write>) {
        self.in_flight = false;
        self.waiting.splice(..0, writes);
    }

    /// Handles a statement that the database rejected. If it had only one write, that is the offending one, and it is
    /// returned for logging. All writes stay in this queue to be retried.
    pub(super) fn end_and_retry(&mut self, mut writes: Vec<Write>, now: Instant, jitter: f64) -> Option<&Write> {
        self.in_flight = false;
        self.batch_size.failed(writes.len());

        if writes.len() != 1 {
            self.waiting.splice(..0, writes);
            return None;
        }

        let mut write = writes.pop()?;
        PLAIN_REASON.clone_into(&mut write.write_back.error);

        // The first retry is immediate, because the plain text may be all that the write needed.
        let due = if write.rejections == 0 { now } else { now + REJECTED_BACKOFF.jittered(write.rejections, jitter) };
        write.rejections = write.rejections.saturating_add(1);

        self.rejected.push(Rejected { due, write });
        self.rejected.last().map(|rejected| &rejected.write)
    }
}

/// A write-back that the database rejected as the only row of a statement.
#[derive(Debug)]
struct Rejected {
    /// When to retry it.
    due: Instant,
    write: Write,
}
