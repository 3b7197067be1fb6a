//! Batches the deletion of acknowledged events. Does no I/O.
//!
//! The caller gets the next DELETE from [`SettleQueue::begin`], and ends it with one of the `on_*` methods. One
//! statement runs at a time. If a history is kept, the same statement copies the events to the history table.
//!
//! Events start in the list `waiting`. One that cannot be deleted is set aside, so that it does not hold up the others:
//!
//! - If another transaction has locked its row, the statement skips it, and it goes to `stuck`.
//! - If a trigger or constraint rejects the DELETE or the copy, the error does not say which event caused that. All
//!   events of the statement go to `to_bisect`, and are retried in ever smaller statements. One that fails alone goes to
//!   `stuck`.

use std::collections::VecDeque;

use outbox_core::{Bisect, Buckets};
use tokio::time::Instant;

use super::locked::{StuckRows, is_stale};
use crate::engine::command::Acked;

/// Events per DELETE. Larger statements are no faster and hold locks longer.
const MAX_SETTLE: usize = 5_000;

/// The acknowledged events whose deletion has not committed.
#[derive(Debug)]
pub(super) struct SettleQueue {
    /// Events to delete. The oldest go first, because a broker drops only recent duplicates after a crash.
    waiting: VecDeque<Acked>,

    /// The events of rejected DELETEs, among which the offending one has yet to be found.
    to_bisect: VecDeque<Acked>,
    /// Rows that cannot be deleted for now, and are retried periodically.
    stuck: StuckRows<Acked>,

    /// Limits the statements from `to_bisect` and `stuck`. A rejected DELETE halves it, and a successful statement from
    /// those lists doubles it.
    delete_limit: Bisect,

    /// Where the events of the running statement came from, if there is one.
    in_flight: Option<Origin>,
    /// Whether `to_bisect` had the last turn, rather than `waiting`.
    bisected_last: bool,
}

impl SettleQueue {
    pub(super) fn new() -> Self {
        Self {
            waiting: VecDeque::new(),
            to_bisect: VecDeque::new(),
            stuck: StuckRows::new(),
            delete_limit: Bisect::new(MAX_SETTLE),
            in_flight: None,
            bisected_last: false,
        }
    }

    pub(super) fn push(&mut self, event: Acked) {
        self.waiting.push_back(event);
    }

    /// Whether every event has been deleted, apart from any whose rows are stuck.
    pub(super) fn is_drained_except_stuck(&self) -> bool {
        let are_others_in_flight = self.in_flight.is_some_and(|origin| origin != Origin::Stuck);
        self.waiting.is_empty() && self.to_bisect.is_empty() && !are_others_in_flight
    }

    /// Whether the pipeline may stop, because no statement is running and any remaining rows are stale.
    pub(super) fn may_stop(&self, now: Instant) -> bool {
        self.is_drained_except_stuck()
            && self.in_flight.is_none()
            && self.stuck.rows().iter().all(|event| is_stale(event.stuck_since, now))
    }

    pub(super) fn stale_count(&self, now: Instant) -> usize {
        self.stuck.rows().iter().filter(|event| is_stale(event.stuck_since, now)).count()
    }

    /// Gives up deleting the stale rows of these buckets. The next owner publishes their events again.
    pub(super) fn abandon(&mut self, buckets: Buckets, now: Instant) -> Vec<Acked> {
        self.stuck.remove(|event| buckets.contains(event.permit.bucket()) && is_stale(event.stuck_since, now))
    }

    pub(super) fn next_due(&self) -> Option<Instant> {
        self.stuck.next_due()
    }

    /// Returns the events of the next DELETE, unless one is already running.
    pub(super) fn begin(&mut self, now: Instant) -> Option<Vec<Acked>> {
        if self.in_flight.is_some() {
            return None;
        }

        let (origin, events) = self.take_next(now)?;
        self.in_flight = Some(origin);
        Some(events)
    }

    /// Takes a statement's events from the first list that has any to offer.
    fn take_next(&mut self, now: Instant) -> Option<(Origin, Vec<Acked>)> {
        if let Some(events) = self.stuck.take_due(self.delete_limit.size(), now) {
            return Some((Origin::Stuck, events));
        }

        // `to_bisect` alternates with `waiting`, so that neither starves.
        let must_let_waiting_go = self.bisected_last && !self.waiting.is_empty();
        let is_bisect_turn = !self.to_bisect.is_empty() && !must_let_waiting_go;
        self.bisected_last = is_bisect_turn;
        if is_bisect_turn {
            let count = self.to_bisect.len().min(self.delete_limit.size());
            return Some((Origin::ToBisect, self.to_bisect.drain(..count).collect()));
        }

        if self.waiting.is_empty() {
            return None;
        }
        let count = self.waiting.len().min(MAX_SETTLE);
        Some((Origin::Waiting, self.waiting.drain(..count).collect()))
    }

    /// Records that the running statement committed. The caller passes the events that it left in place to
    /// [`mark_stuck`](Self::mark_stuck).
    pub(super) fn on_deleted(&mut self) {
        let origin = self.in_flight.take();
        if matches!(origin, Some(Origin::Stuck | Origin::ToBisect)) {
            self.delete_limit.succeeded();
        }
    }

    /// Keeps an event whose row is stuck, to retry it periodically.
    pub(super) fn mark_stuck(&mut self, mut event: Acked, now: Instant) {
        event.stuck_since.get_or_insert(now);
        self.stuck.add(event, now);
    }

    /// Ends the running statement, whose events the caller drops.
    pub(super) fn on_aborted(&mut self) {
        self.in_flight = None;
    }

    /// Takes back the events of a statement that failed for a reason unrelated to its rows.
    pub(super) fn on_outage(&mut self, events: Vec<Acked>) {
        // Stuck rows stay stuck. All other events start afresh, even those that were being bisected. If that problem
        // remains, the next statement finds it again.
        let origin = self.in_flight.take();
        if origin == Some(Origin::Stuck) {
            self.stuck.put_back(events);
        } else {
            for event in events.into_iter().rev() {
                self.waiting.push_front(event);
            }
        }
    }

    /// Handles a DELETE that the database rejected.
    ///
    /// If it had several events, they stay here to be retried in smaller statements. If it had only one, that is the
    /// offending event. It is returned, because the caller must log it and mark its permit as stuck before
    /// passing it to [`mark_stuck`](Self::mark_stuck).
    pub(super) fn on_delete_rejected(&mut self, mut events: Vec<Acked>) -> Option<Acked> {
        let origin = self.in_flight.take();
        self.delete_limit.failed(events.len());

        if events.len() == 1 {
            return events.pop();
        }

        if origin == Some(Origin::Stuck) {
            self.stuck.put_back(events);
        } else {
            self.to_bisect.extend(events);
        }
        None
    }
}

/// The list that the events of a DELETE come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Origin {
    Stuck,
    ToBisect,
    Waiting,
}

#[cfg(test)]
mod tests;
