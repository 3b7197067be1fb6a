//! Retries the acknowledged events whose copy the history table has rejected.
//!
//! The statement that deletes an event also copies it to the history table, so a rejected copy keeps the event in the
//! outbox. Such an event is retried for a while, and is then deleted without a history row.
//!
//! If many events are rejected in a row, the table itself is *broken*. The events that have not been tried then wait
//! too, and only one at a time tests the table. Those events belong to the caller, who passes them as `untried`.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

use crate::engine::command::Acked;
use crate::engine::queue::Load;

/// How long events that the history table rejects are retried before they are deleted without a history row. A crash
/// during that time publishes them again.
pub(super) const HISTORY_TIMEOUT: Duration = Duration::from_secs(30);
const HISTORY_RETRY: Duration = Duration::from_secs(1);

/// Once the history table has rejected this many different events in a row, the table itself is considered broken.
const HISTORY_BROKEN_AFTER: usize = 10;

/// A prime that scatters the events chosen to test a broken history table over the queue.
const TEST_STRIDE: usize = 7_919;

/// The events that wait for the history table.
#[derive(Debug, Default)]
pub(super) struct HistoryRetry {
    /// Events that the history table rejected even as the only event of a statement.
    rejected: VecDeque<Acked>,
    /// How many different events the history table has rejected in a row.
    rejections_in_a_row: usize,
    /// When the table may be tried again, or `None` for at once.
    retry_at: Option<Instant>,
    /// When events began to wait for the history table.
    waiting_since: Option<Instant>,
    /// Events that no longer wait for the history table, and are deleted without a history row.
    given_up: Vec<Acked>,
}

impl HistoryRetry {
    pub(super) fn is_empty(&self) -> bool {
        self.rejected_count() == 0 && self.given_up.is_empty()
    }

    pub(super) fn rejected_count(&self) -> usize {
        self.rejected.len()
    }

    pub(super) fn is_table_broken(&self) -> bool {
        self.rejections_in_a_row >= HISTORY_BROKEN_AFTER
    }

    /// When the waiting events are retried or time out. A time in the past means at once.
    pub(super) fn next_due(&self) -> Option<Instant> {
        let since = self.waiting_since?;
        let retry_at = self.retry_at.unwrap_or(since);
        Some(retry_at.min(since + HISTORY_TIMEOUT))
    }

    /// Takes one event with which to try the history table again, if that is due.
    pub(super) fn take_due_retry(&mut self, untried: &mut Vec<Acked>, now: Instant) -> Option<Acked> {
        if self.retry_at.is_some_and(|at| at > now) {
            return None;
        }

        if self.is_table_broken() && !untried.is_empty() {
            self.take_to_test_table(untried)
        } else {
            self.rejected.pop_front()
        }
    }

    /// Takes an event from a different place each time, in case the table rejects only a range of them.
    fn take_to_test_table(&self, untried: &mut Vec<Acked>) -> Option<Acked> {
        let index = self.rejections_in_a_row.wrapping_mul(TEST_STRIDE) % untried.len();

        // Rotate the chosen event to the end, where statements take their events. If the table accepts it, its
        // neighbours therefore go next.
        untried.rotate_left(index + 1);
        untried.pop()
    }

    /// Tracks how long events have waited for the table. Gives up on their history rows after the timeout, or as soon
    /// as `must_give_up` says so for their number and size.
    pub(super) fn give_up_if_overdue(
        &mut self,
        untried: &mut Vec<Acked>,
        now: Instant,
        must_give_up: impl Fn(Load) -> bool,
    ) {
        let also_waiting: &[Acked] = if self.is_table_broken() { untried } else { &[] };
        let waiting = Load {
            events: self.rejected.len() + also_waiting.len(),
            bytes: self.rejected.iter().chain(also_waiting).map(|event| event.permit.bytes()).sum(),
        };
        if waiting.events == 0 {
            self.waiting_since = None;
            return;
        }

        let since = *self.waiting_since.get_or_insert(now);
        if now - since >= HISTORY_TIMEOUT || must_give_up(waiting) {
            self.give_up(untried);
        }
    }

    fn give_up(&mut self, untried: &mut Vec<Acked>) {
        self.waiting_since = None;

        self.given_up.extend(self.rejected.drain(..));
        if self.is_table_broken() {
            self.given_up.append(untried);
        }
    }

    /// Takes up to `max` events that are to be deleted without a history row.
    pub(super) fn take_given_up(&mut self, max: usize) -> Option<Vec<Acked>> {
        if self.given_up.is_empty() {
            return None;
        }

        let first = self.given_up.len().saturating_sub(max);
        Some(self.given_up.split_off(first))
    }

    /// Records that the table has accepted these events.
    pub(super) fn on_copied(&mut self, events: &[Acked]) {
        self.rejections_in_a_row = 0;

        // The table has accepted an event that it rejected before, so retry the others at once.
        if events.iter().any(|event| event.was_history_rejected) {
            self.retry_at = None;
        }
    }

    /// Keeps an event that the table has rejected as the only one of a statement.
    pub(super) fn on_rejected(&mut self, event: Acked, now: Instant) {
        if !event.was_history_rejected {
            self.rejections_in_a_row += 1;
        }

        self.retry_at = Some(now + HISTORY_RETRY);
        self.rejected.push_back(Acked { was_history_rejected: true, ..event });
    }
}
