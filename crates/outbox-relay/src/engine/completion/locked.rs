//! Rows that cannot be deleted or updated for now, because another transaction has locked them or the
//! database rejects their DELETE. They are retried in separate statements, so they do not delay the others.

use std::time::Duration;

use tokio::time::Instant;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A row that has been stuck for this long is reported, and a shutdown or rebalance stops waiting for
/// it. The row's event is then published again by the next owner.
pub(super) const STALE_AFTER: Duration = Duration::from_secs(5);

/// The rows that wait for a retry. All share one timer.
#[derive(Debug)]
pub(super) struct StuckRows<T> {
    rows: Vec<T>,
    retry_at: Option<Instant>,
}

impl<T> StuckRows<T> {
    pub(super) fn new() -> Self {
        Self { rows: Vec::new(), retry_at: None }
    }

    pub(super) fn rows(&self) -> &[T] {
        &self.rows
    }

    pub(super) fn add(&mut self, row: T, now: Instant) {
        if self.rows.is_empty() {
            self.retry_at = Some(now + RETRY_INTERVAL);
        }
        self.rows.push(row);
    }

    /// Puts back rows that [`Self::take_due`] handed out, because their statement failed.
    pub(super) fn put_back(&mut self, rows: Vec<T>) {
        self.rows.extend(rows);
    }

    pub(super) fn next_due(&self) -> Option<Instant> {
        if self.rows.is_empty() { None } else { self.retry_at }
    }

    /// Takes up to `max` rows if the retry is due, and restarts the timer.
    pub(super) fn take_due(&mut self, max: usize, now: Instant) -> Option<Vec<T>> {
        if self.next_due()? > now {
            return None;
        }
        self.retry_at = Some(now + RETRY_INTERVAL);

        let count = max.min(self.rows.len());
        Some(self.rows.drain(..count).collect())
    }

    pub(super) fn remove(&mut self, filter: impl FnMut(&mut T) -> bool) -> Vec<T> {
        self.rows.extract_if(.., filter).collect()
    }
}

pub(super) fn is_stale(stuck_since: Option<Instant>, now: Instant) -> bool {
    stuck_since.is_some_and(|since| now - since >= STALE_AFTER)
}
