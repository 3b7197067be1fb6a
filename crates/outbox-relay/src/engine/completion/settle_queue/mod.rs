//! Batches the deletion of acknowledged events, which is called *settling* them. Does no I/O.
//!
//! The completion stage calls [`SettleQueue::begin`] for the next DELETE, and reports its result with one of the `on_*`
//! methods. One statement runs at a time. If a history is kept, the same statement copies the events to the history
//! table. Three things can go wrong, and none may hold up the other events:
//!
//! | Problem | Remedy |
//! |---|---|
//! | Another transaction has locked a row | The row is *stuck*: retry it periodically, in a separate statement |
//! | A trigger or foreign key rejects the DELETE | Bisect to find the row, which is then stuck too |
//! | The history table rejects the copy | Bisect to find the event, and leave it to [`HistoryRetry`] |
//!
//! To *bisect* is to halve the size of the statements until the offending event fails alone.

mod history;

use std::collections::VecDeque;

use outbox_core::{Bisect, Buckets};
use tokio::time::Instant;

use self::history::HistoryRetry;
use super::locked::{StuckRows, is_stale};
use crate::engine::command::{Acked, History};
use crate::engine::deadline::earlier;
use crate::engine::queue::Load;

/// Events per DELETE. Larger statements are no faster and hold locks longer.
const MAX_SETTLE: usize = 5_000;

/// The acknowledged events whose deletion has not committed.
#[derive(Debug)]
pub(super) struct SettleQueue {
    /// Events to delete. Statements take them from the end, and a batch that the history table rejected goes to the
    /// front so that it does not delay the others.
    waiting: Vec<Acked>,
    /// The number of rows per DELETE of events from `waiting`. It is halved when the history table rejects one.
    ordinary_batch_size: Bisect,
    history_retry: HistoryRetry,

    stuck: StuckRows<Acked>,
    /// Events of a rejected DELETE, which are retried in smaller statements to find the offending row.
    bisecting: VecDeque<Bisected>,
    /// The number of rows per DELETE of events from `bisecting` or `stuck`. It is halved when one is rejected.
    retry_batch_size: Bisect,

    in_flight: Option<Statement>,
    /// Which of `Statement::Bisection` and `Statement::Ordinary` had the last turn.
    last_turn: Statement,
}

impl SettleQueue {
    pub(super) fn new() -> Self {
        Self {
            waiting: Vec::new(),
            ordinary_batch_size: Bisect::new(MAX_SETTLE),
            history_retry: HistoryRetry::default(),
            stuck: StuckRows::new(),
            bisecting: VecDeque::new(),
            retry_batch_size: Bisect::new(MAX_SETTLE),
            in_flight: None,
            last_turn: Statement::Ordinary,
        }
    }

    pub(super) fn push(&mut self, event: Acked) {
        self.waiting.push(event);
    }

    /// Whether all events have been deleted, except those whose rows are stuck.
    pub(super) fn has_only_stuck_rows(&self) -> bool {
        let are_others_in_flight = matches!(self.in_flight, Some(Statement::Ordinary | Statement::Bisection));
        self.waiting.is_empty() && self.history_retry.is_empty() && self.bisecting.is_empty() && !are_others_in_flight
    }

    /// Whether the pipeline may stop: every remaining row has been stuck for too long to wait for it.
    pub(super) fn is_finished(&self, now: Instant) -> bool {
        self.has_only_stuck_rows()
            && self.in_flight.is_none()
            && self.stuck.rows().iter().all(|event| is_stale(event.stuck_since, now))
    }

    /// The number of rows that have been stuck for too long to wait for them.
    pub(super) fn stale_rows(&self, now: Instant) -> usize {
        self.stuck.rows().iter().filter(|event| is_stale(event.stuck_since, now)).count()
    }

    /// Gives up deleting the events of these buckets whose rows have been stuck for too long. The next owner publishes
    /// them again.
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

        if let Some(events) = self.stuck.take_due(self.retry_batch_size.size(), now) {
            self.in_flight = Some(Statement::StuckRows);
            return Some((events, History::Keep));
        }

        let turn = self.take_turn();
        let rows = if turn == Statement::Bisection {
            self.take_bisected()?
        } else {
            self.take_ordinary(now, must_skip_history)?
        };
        self.in_flight = Some(turn);
        Some(rows)
    }

    /// Lets bisection alternate with ordinary statements, so that neither starves.
    fn take_turn(&mut self) -> Statement {
        let must_give_way = self.last_turn == Statement::Bisection && !self.waiting.is_empty();
        self.last_turn =
            if self.bisecting.is_empty() || must_give_way { Statement::Ordinary } else { Statement::Bisection };
        self.last_turn
    }

    /// Takes the first events of `bisecting` that can share a statement: either all or none of them get a history row.
    fn take_bisected(&mut self) -> Option<(Vec<Acked>, History)> {
        let history = self.bisecting.front()?.history;
        let count =
            self.bisecting.iter().take(self.retry_batch_size.size()).take_while(|row| row.history == history).count();

        let events = self.bisecting.drain(..count).map(|row| row.event).collect();
        Some((events, history))
    }

    /// Takes the next events of `waiting`, or those that the history table has held up.
    fn take_ordinary(
        &mut self,
        now: Instant,
        must_skip_history: impl Fn(Load) -> bool,
    ) -> Option<(Vec<Acked>, History)> {
        if let Some(event) = self.history_retry.take_due_retry(&mut self.waiting, now) {
            return Some((vec![event], History::Keep));
        }

        self.history_retry.update_wait(&mut self.waiting, now, must_skip_history);
        if let Some(events) = self.history_retry.take_given_up(MAX_SETTLE) {
            return Some((events, History::Skip));
        }

        if self.history_retry.is_table_broken() || self.waiting.is_empty() {
            return None;
        }
        let first = self.waiting.len().saturating_sub(self.ordinary_batch_size.size());
        Some((self.waiting.split_off(first), History::Keep))
    }

    /// Records that the running statement committed and deleted `events`. The caller passes those that it left in place
    /// to [`retry_later`](Self::retry_later).
    pub(super) fn on_deleted(&mut self, events: &[Acked], history: History) {
        if let Some(Statement::StuckRows | Statement::Bisection) = self.in_flight.take() {
            self.retry_batch_size.succeeded();
        }

        if history == History::Keep && !events.is_empty() {
            self.ordinary_batch_size.succeeded();
            self.history_retry.on_copied(events);
        }
    }

    /// Keeps events whose rows are stuck, to retry them periodically.
    pub(super) fn retry_later(&mut self, events: impl IntoIterator<Item = Acked>, now: Instant) {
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

        match self.in_flight.take() {
            Some(Statement::StuckRows) => self.stuck.put_back(events),
            _ => self.waiting.append(&mut events),
        }
    }

    /// Handles a DELETE that the database rejected.
    pub(super) fn on_delete_rejected(&mut self, mut events: Vec<Acked>, history: History) -> Rejection {
        self.retry_batch_size.failed(events.len());

        let statement = self.in_flight.take();
        if events.len() == 1 {
            return Rejection::CausedBy(events.swap_remove(0));
        }

        match statement {
            Some(Statement::StuckRows) => self.stuck.put_back(events),
            _ => self.bisecting.extend(events.into_iter().map(|event| Bisected { event, history })),
        }
        Rejection::Bisecting
    }

    /// Handles a DELETE that the history table rejected. Several events are bisected, and a single one is set aside.
    pub(super) fn on_history_rejected(&mut self, mut events: Vec<Acked>, now: Instant) {
        self.in_flight = None;
        self.ordinary_batch_size.failed(events.len());

        if events.len() > 1 {
            // Insert them at the front, which is taken last.
            self.waiting.splice(..0, events);
        } else if let Some(event) = events.pop() {
            self.history_retry.on_rejected(event, now);
        }
    }
}

/// What is known after the database has rejected a DELETE.
#[derive(Debug)]
pub(super) enum Rejection {
    /// The statement had only this event. The caller must pass it to [`SettleQueue::retry_later`].
    CausedBy(Acked),
    /// It had several, which stay in the queue to be retried in smaller statements.
    Bisecting,
}

/// Where the events of a DELETE come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Statement {
    StuckRows,
    Bisection,
    /// From `waiting`, or from `history_retry`.
    Ordinary,
}

/// An event of a DELETE that the database rejected.
#[derive(Debug)]
struct Bisected {
    event: Acked,
    history: History,
}

#[cfg(test)]
mod tests;
