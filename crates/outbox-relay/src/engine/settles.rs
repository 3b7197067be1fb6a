//! Deleting what is confirmed, and what is made of a history that refuses copies and of rows that somebody has locked.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use outbox_core::{Buckets, StoreError, StoreErrorKind};
use tokio::time::Instant;

use super::reporter::{Lines, StoreCall};
use super::session::Session;
use super::tasks::{self, Copies, Unsettled};
use crate::health::Counters;
use crate::metrics::Claim;

/// From one DELETE to the next, while more is to be confirmed and the window has room for it: events that are confirmed one
/// by one, those of a single aggregate say, then share a commit. So much more may be sent twice after a crash. With a quarter
/// of it such an aggregate goes a sixth slower, for the commits take processors from the broker.
const LINGER: Duration = Duration::from_millis(20);

impl Session<'_> {
    pub(super) fn start_settle(&mut self, now: Instant) {
        // Others wait until these are deleted: the next owner, an event that is to be sent alone, what has no room.
        let others_wait = self.end.is_some() || self.shares.is_leaving() || self.careful.is_busy();
        let window = &self.window;
        let more_comes = self.publishing > 0 || self.order.has_ready();
        if now < self.next_settle && more_comes && !others_wait && !window.is_half_full() {
            return;
        }
        let hurry = |events, bytes| others_wait || window.is_half_full_of(events, bytes);
        let Some((events, copies)) = self.settles.begin(now, hurry) else { return };
        self.next_settle = now + LINGER;
        self.work.spawn(tasks::settle(Arc::clone(self.parts.store), Arc::clone(&self.ownership), events, copies));
    }

    pub(super) fn on_settled(
        &mut self,
        events: Vec<Unsettled>,
        copies: Copies,
        result: Result<Vec<i64>, StoreError>,
        now: Instant,
    ) {
        match result {
            Ok(locked) => {
                self.store_works(StoreCall::Settle);
                let events = self.without_locked(events, &locked, now);
                self.settles.settled(&events, copies);
                tracing::debug!(route = self.parts.config.name, events = events.len(), "deleted what was confirmed");
                if copies == Copies::LeftOut {
                    self.copies_lost(&events, now);
                }
                for Unsettled { event, bucket, bytes, claim, locked, .. } in events {
                    Claim::settled(claim.as_ref(), now);
                    match locked {
                        Some(_) => self.window.unlock(bucket),
                        None => self.window.leave(bucket, bytes),
                    }
                    self.forget.push(event.id);
                }
                self.tell_locked(now);
            }
            Err(error) if error.kind() == StoreErrorKind::HistoryRefused && copies == Copies::Kept => {
                self.store_works(StoreCall::Settle);
                self.settles.copies_refused(events, now);
                self.history_error = error.to_string();
            }
            Err(error) if error.kind() == StoreErrorKind::Failed => {
                self.store_works(StoreCall::Settle);
                if let Some(event) = self.settles.refused(events, copies) {
                    self.not_deleted(event, &error, now);
                }
            }
            Err(error) => {
                self.settles.failed(events);
                self.store_failed(StoreCall::Settle, &error, now);
            }
        }
    }

    /// Puts those aside that are there still, and returns those that were deleted.
    fn without_locked(&mut self, events: Vec<Unsettled>, locked: &[i64], now: Instant) -> Vec<Unsettled> {
        if locked.is_empty() {
            return events;
        }
        let ids: HashSet<i64> = locked.iter().copied().collect();
        let (locked, deleted) = events.into_iter().partition(|it| ids.contains(&it.event.id));
        self.put_aside(locked, now);
        deleted
    }

    fn put_aside(&mut self, mut events: Vec<Unsettled>, now: Instant) {
        for event in events.iter_mut().filter(|event| event.locked.is_none()) {
            event.locked = Some(now);
            self.window.lock(event.bytes);
        }
        self.settles.lock(events, now);
    }

    /// The table refuses to give this one up.
    fn not_deleted(&mut self, event: Unsettled, error: &StoreError, now: Instant) {
        if self.parts.reporter.may_log(Lines::Refused, now) {
            tracing::error!(
                route = self.parts.config.name,
                id = event.event.id,
                event_id = %event.event.event_id,
                error = %error,
                "failed to delete a delivered event; will retry, but a restart or takeover before then causes a duplicate"
            );
        }
        self.put_aside(vec![event], now);
        self.tell_locked(now);
    }

    /// Gives up events of buckets that are leaving, if somebody has locked them for long: the next owner of the bucket
    /// must not wait for that.
    pub(super) fn abandon_locked(&mut self, leaving: Buckets, now: Instant) {
        for Unsettled { event, bucket, .. } in self.settles.abandon(leaving, now) {
            self.window.unlock(bucket);
            self.forget.push(event.id);
        }
    }

    pub(super) fn tell_locked(&mut self, now: Instant) {
        let events = self.settles.forgotten(now) + self.changes.forgotten(now);
        let is_full = self.window.room().0 == 0 && self.window.moving() <= self.changes.locked();
        self.parts.reporter.locked(events, is_full, now);
    }

    fn copies_lost(&mut self, events: &[Unsettled], now: Instant) {
        Counters::add(&self.parts.reporter.counters.history_lost, events.len());
        if self.parts.reporter.may_log(Lines::History, now) {
            let first = events.first().map(|unsettled| unsettled.event.event_id.to_string());
            tracing::error!(
                route = self.parts.config.name,
                events = events.len(),
                event_id = first,
                error = self.history_error,
                "events were delivered but could not be recorded in the history"
            );
        }
    }
}
