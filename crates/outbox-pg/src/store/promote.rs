//! Promotes scheduled events that are due: moves them from `scheduled` into `events`, where their new IDs determine
//! their order. Any relay may do so, and calls [`Promoter::run`] periodically.
//!
//! A call normally promotes all due events in large batches. A user-defined constraint or trigger on `events` can
//! reject an event, which makes its whole batch fail. The call then goes on in `promote_rejected`, which finds and
//! skips such events and their aggregates. The relay stores the first of them with its lease, for operators.

use outbox_core::{Promotion, RefusedEvent, StoreError, StoreErrorKind};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::db::lock_wait::LockWait;
use crate::db::schema::SchemaName;
use crate::db::session::{CallError, Sessions};
use crate::store::promote_batch::{
    Batch, BatchPromoter, CALL_TIMEOUT, Check, Position, TIME_BUDGET, may_be_caused_by_one_event,
};
use crate::store::promote_rejected::{RejectedBacklog, SkippingCall};
use crate::store::promote_start::ScanStart;
use crate::store::promote_unseen::Unseen;

/// Promotes the due events of one schema.
#[derive(Debug)]
pub(crate) struct Promoter {
    batches: BatchPromoter,
    start: Mutex<ScanStart>,
    unseen: Mutex<Unseen>,
    /// Set while there are more rejected events than one call can try.
    backlog: Mutex<Option<RejectedBacklog>>,
    /// The first rejected events, as of the last call.
    refused: Mutex<Vec<RefusedEvent>>,
}

impl Promoter {
    pub(crate) fn new(schema: &SchemaName, lock_wait: LockWait) -> Self {
        Self {
            batches: BatchPromoter::new(schema, lock_wait),
            start: Mutex::default(),
            unseen: Mutex::default(),
            backlog: Mutex::default(),
            refused: Mutex::default(),
        }
    }

    /// Promotes due events until none is left or [`TIME_BUDGET`] has passed.
    pub(crate) async fn run(&self, sessions: &Sessions) -> Result<Promotion, StoreError> {
        match sessions.within("promoting scheduled events", CALL_TIMEOUT, self.promote_all(sessions)).await {
            Err(error) if may_be_caused_by_one_event(&error) => self.promote_skipping_rejected(sessions).await,
            // The next call continues with the same backlog.
            Err(error) if error.kind() == StoreErrorKind::Unavailable => Err(error),
            promoted => {
                // No event is rejected, or all are late for another reason, such as a missing privilege.
                self.refused.lock().clear();
                *self.backlog.lock() = None;
                promoted
            }
        }
    }

    /// Returns the first events that were rejected, as of the last call.
    pub(crate) fn refused_events(&self) -> Vec<RefusedEvent> {
        self.refused.lock().clone()
    }

    /// Promotes due events in batches, and fails if PostgreSQL rejects one.
    async fn promote_all(&self, sessions: &Sessions) -> Result<Promotion, CallError> {
        let started = Instant::now();

        // Check for due events first. Even an INSERT of no rows fires the trigger that wakes sleeping relays.
        let check = self.check(sessions).await?;
        if !check.is_any_due {
            return Ok(Promotion { events: 0, more: false, refusal: None });
        }

        let mut events = 0;
        let mut position = check.none_before;
        while started.elapsed() < TIME_BUDGET {
            let batch = self.promote_batch(sessions, &position).await?;
            events += batch.events;

            let Some(last_due_at) = batch.last_due_at else {
                return Ok(Promotion { events, more: false, refusal: None });
            };

            // Start before all events with the last due time, because more of them may have committed in the meantime.
            position = Position::before(&last_due_at);
        }

        Ok(Promotion { events, more: true, refusal: None })
    }

    async fn promote_batch(&self, sessions: &Sessions, position: &Position) -> Result<Batch, CallError> {
        let unseen = self.unseen.lock().clone();
        let batch = self.batches.promote_after(sessions, position, &unseen, self.batches.max_size()).await?;

        // The long-overdue events that this batch has left will count as seen, so the next call must not skip them.
        if batch.is_long_overdue {
            self.start.lock().require_full_scan(Instant::now());
        }
        *self.unseen.lock() = unseen.after(&batch.seen);
        Ok(batch)
    }

    async fn check(&self, sessions: &Sessions) -> Result<Check, CallError> {
        let now = Instant::now();
        let start = self.start.lock().position(now);

        if let Some(start) = start {
            let check = self.batches.check_from(sessions, &start).await?;
            self.start.lock().record_partial_scan(check.none_before.clone());
            return Ok(check);
        }

        let (check, pages) = self.batches.check_all(sessions).await?;
        self.start.lock().record_full_scan(check.none_before.clone(), pages, now);
        Ok(check)
    }

    /// Promotes the due events that PostgreSQL accepts, after it has rejected a batch.
    async fn promote_skipping_rejected(&self, sessions: &Sessions) -> Result<Promotion, StoreError> {
        let backlog = self.backlog.lock().clone();
        let outcome = SkippingCall::new(sessions, &self.batches, self.refused_events()).run(backlog).await?;

        *self.refused.lock() = outcome.refused;
        *self.backlog.lock() = outcome.backlog;
        Ok(outcome.promotion)
    }
}
