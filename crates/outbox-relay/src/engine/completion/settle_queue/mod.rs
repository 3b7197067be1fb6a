//! Batches the deletion of acknowledged events, which is called *settling* them. Does no I/O.
//!
//! The completion stage calls [`SettleQueue::begin`] for the next DELETE, and reports its result with one of the `on_*`
//! methods. One statement runs at a time. If a history is kept, the same statement copies the events to the history
//! table. Three things can go wrong, and none may hold up the other events:
//!
//! | Problem | Remedy |
//! |---|---|
//! | Another transaction has locked a row | The row is *stuck*: retry it periodically, in a separate statement |
//! | A trigger or foreign key rejects the DELETE | Retry its events apart from the others. The offending row is stuck |
//! | The history table rejects the copy | Let its events wait again. [`HistoryRetry`] takes the offending one |
//!
//! In the last two cases, statements are halved in size until the offending event fails alone. Each case has its own
//! batch size for that. A row that has been stuck for too long to wait for it is *stale*.

mod history;

use std::collections::VecDeque;

use outbox_core::{Bisect, Buckets};
use tokio::time::Instant;

use self::history::{HistoryRetry, HistoryStep};
use super::locked::{StuckRows, is_stale};
use crate::engine::command::{Acked, History};
use crate::engine::deadline::earlier;
use crate::engine::queue::Load;

/// Events per DELETE. Larger statements are no faster and hold locks longer.
const MAX_SETTLE: usize = 5_000;

/// The acknowledged events whose deletion has not committed.
#[derive(Debug)]
pub(super) struct SettleQueue {
    /// Events to delete. Statements take them from the end.
    waiting: Vec<Acked>,
    /// The number of rows per DELETE of events from `waiting`. It is halved whenever the history table rejects a copy.
    copy_batch_size: Bisect,
    history_retry: HistoryRetry,

    stuck: StuckRows<Acked>,
    /// The events of rejected DELETEs, among which the offending row has yet to be found.
    rejected: VecDeque<Rejected>,
    /// The number of rows per DELETE of events from `rejected` or `stuck`. It is halved whenever a DELETE is rejected.
    delete_batch_size: Bisect,

    /// Where the events of the running statement came from, if there is one.
    in_flight: Option<Source>,
    /// Whether `rejected` had the last turn, rather than `waiting`.
    took_rejected_last: bool,
}

impl SettleQueue {
    pub(super) fn new() -> Self {
        Self {
            waiting: Vec::new(),
            copy_batch_size: Bisect::new(MAX_SETTLE),
            history_retry: HistoryRetry::default(),
            stuck: StuckRows::new(),
            rejected: VecDeque::new(),
            delete_batch_size: Bisect::new(MAX_SETTLE),
            in_flight: None,
            took_rejected_last: false,
        }
    }

    pub(super) fn push(&mut self, event: Acked) {
        self.waiting.push(event);
    }

    /// Whether every event has been deleted, apart from any whose rows are stuck.
    pub(super) fn has_only_stuck_rows(&self) -> bool {
        let are_others_in_flight = matches!(self.in_flight, Some(Source::Waiting | Source::Rejected));
        self.waiting.is_empty() && self.history_retry.is_empty() && self.rejected.is_empty() && !are_others_in_flight
    }

    /// Whether the pipeline may stop, because no statement is running and any remaining rows are stale.
    pub(super) fn is_finished(&self, now: Instant) -> bool {
        self.has_only_stuck_rows()
            && self.in_flight.is_none()
            && self.stuck.rows().iter().all(|event| is_stale(event.stuck_since, now))
    }

    pub(super) fn stale_rows(&self, now: Instant) -> usize {
        self.stuck.rows().iter().filter(|event| is_stale(event.stuck_since, now)).count()
    }

    /// Gives up deleting the stale rows of these buckets. The next owner publishes their events again.
    pub(super) fn abandon(&mut self, buckets: Buckets, now: Instant) -> Vec<Acked> {
        self.stuck.remove(|event| buckets.contains(event.permit.bucket()) && is_stale(event.stuck_since, now))
    }

    pub(super) fn next_due(&self) -> Option<Instant> {
        earlier(self.history_retry.next_due(), self.stuck.next_due())
    }

    /// Returns the events of the next DELETE, unless one is already running.
    ///
    /// If events wait for a failing history table, `must_skip_history` receives their number and size. It returns
    /// whether to stop waiting, and delete them without history rows now.
    pub(super) fn begin(
        &mut self,
        now: Instant,
        must_skip_history: impl Fn(Load) -> bool,
    ) -> Option<(Vec<Acked>, History)> {
        if self.in_flight.is_some() {
            return None;
        }

        if let Some(events) = self.stuck.take_due(self.delete_batch_size.size(), now) {
            self.in_flight = Some(Source::Stuck);
            return Some((events, History::Keep));
        }

        // Rejected events alternate with waiting ones, so that neither starve.
        let is_turn_of_rejected = !self.took_rejected_last || self.waiting.is_empty();
        if is_turn_of_rejected && let Some(statement) = self.take_rejected() {
            self.took_rejected_last = true;
            self.in_flight = Some(Source::Rejected);
            return Some(statement);
        }

        self.took_rejected_last = false;
        let statement = self.take_waiting(now, must_skip_history)?;
        self.in_flight = Some(Source::Waiting);
        Some(statement)
    }

    /// Takes the first events of `rejected` that can share a statement: either all or none of them get a history row.
    fn take_rejected(&mut self) -> Option<(Vec<Acked>, History)> {
        let history = self.rejected.front()?.history;
        let count =
            self.rejected.iter().take(self.delete_batch_size.size()).take_while(|row| row.history == history).count();

        let events = self.rejected.drain(..count).map(|row| row.event).collect();
        Some((events, history))
    }

    /// Takes the next events of `waiting`, unless trouble with the history table calls for another statement.
    fn take_waiting(
        &mut self,
        now: Instant,
        must_skip_history: impl Fn(Load) -> bool,
    ) -> Option<(Vec<Acked>, History)> {
        // While the history table is broken, `history_retry` also takes events from `waiting`.
        match self.history_retry.next_step(&mut self.waiting, now, MAX_SETTLE, must_skip_history) {
            HistoryStep::Retry(event) => Some((vec![event], History::Keep)),
            HistoryStep::GiveUp(events) => Some((events, History::Skip)),
            HistoryStep::WaitForTable => None,
            HistoryStep::Nothing if self.waiting.is_empty() => None,
            HistoryStep::Nothing => {
                let first = self.waiting.len().saturating_sub(self.copy_batch_size.size());
                Some((self.waiting.split_off(first), History::Keep))
            }
        }
    }

    /// Records that the running statement committed and deleted `events`. The caller passes those that it left in place
    /// to [`mark_stuck`](Self::mark_stuck).
    pub(super) fn on_deleted(&mut self, events: &[Acked], history: History) {
        let source = self.in_flight.take();
        if matches!(source, Some(Source::Stuck | Source::Rejected)) {
            self.delete_batch_size.succeeded();
        }

        // Any copy shows that the history table works, wherever its events came from.
        let has_copied = history == History::Keep && !events.is_empty();
        if has_copied {
            self.copy_batch_size.succeeded();
            self.history_retry.on_copied(events);
        }
    }

    /// Keeps events whose rows are stuck, to retry them periodically.
    pub(super) fn mark_stuck(&mut self, events: impl IntoIterator<Item = Acked>, now: Instant) {
        let stuck = events.into_iter().map(|event| {
            let since = event.stuck_since.unwrap_or(now);
            // This attempt did not fail because of the history table.
            Acked { was_history_rejected: false, stuck_since: Some(since), ..event }
        });
        self.stuck.add(stuck, now);
    }

    /// Ends the running statement, whose events the caller drops.
    pub(super) fn abort_statement(&mut self) {
        self.in_flight = None;
    }

    /// Takes back the events of a statement that failed for a reason unrelated to its rows, such as an outage.
    pub(super) fn put_back(&mut self, mut events: Vec<Acked>) {
        // An outage is no evidence that the history table is failing.
        for event in &mut events {
            event.was_history_rejected = false;
        }

        // Stuck rows stay stuck. All other events start afresh, even those that were rejected or had given up on their
        // history row. If that problem remains, the next statement finds it again.
        let source = self.in_flight.take();
        if source == Some(Source::Stuck) {
            self.stuck.put_back(events);
        } else {
            self.waiting.append(&mut events);
        }
    }

    /// Handles a DELETE that the database rejected.
    pub(super) fn on_delete_rejected(&mut self, mut events: Vec<Acked>, history: History) -> Rejection {
        let source = self.in_flight.take();

        // Wherever these events came from, they are retried from `stuck` or `rejected`, which use this size.
        self.delete_batch_size.failed(events.len());

        if events.len() == 1 {
            return Rejection::CausedBy(events.swap_remove(0));
        }

        if source == Some(Source::Stuck) {
            self.stuck.put_back(events);
        } else {
            self.rejected.extend(events.into_iter().map(|event| Rejected { event, history }));
        }
        Rejection::CauseUnknown
    }

    /// Handles a DELETE whose copy the history table rejected.
    pub(super) fn on_history_rejected(&mut self, mut events: Vec<Acked>, now: Instant) {
        self.in_flight = None;
        self.copy_batch_size.failed(events.len());

        if events.len() > 1 {
            // Insert them at the front, which is taken last, so that they do not delay the others.
            self.waiting.splice(..0, events);
        } else if let Some(offending) = events.pop() {
            self.history_retry.on_rejected(offending, now);
        }
    }
}

/// What is known after the database has rejected a DELETE.
#[derive(Debug)]
pub(super) enum Rejection {
    /// The statement had only this event. The caller must pass it to [`SettleQueue::mark_stuck`].
    CausedBy(Acked),
    /// It had several, which stay in the queue to be retried in smaller statements.
    CauseUnknown,
}

/// Where the events of a DELETE come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Source {
    Stuck,
    Rejected,
    /// From `waiting`, or from `history_retry`.
    Waiting,
}

/// An event of a DELETE that the database rejected.
#[derive(Debug)]
struct Rejected {
    event: Acked,
    /// Whether that statement was to copy it to the history table. Its retries do the same.
    history: History,
}

#[cfg(test)]
mod tests;
