//! Promotes due scheduled events while PostgreSQL rejects some of them.
//!
//! A rejected event makes its whole batch fail, and the error does not say which event was the cause. A scan
//! therefore shrinks the batch until it holds only that event, skips the event, and lets the batch grow again. Rejected
//! events stay in `scheduled`. The later events of their aggregates stay too, because a batch leaves out each aggregate
//! that has a skipped event. The database decides that, so it holds for every relay and after a restart.
//!
//! Normally each call scans from the beginning, and so tries all rejected events again. If there are too many for one
//! call, it would never reach the newly due events behind them. The rejected events then form a backlog: calls start
//! after it, and a separate scan retries it once a minute.
//!
//! A refused event is retried every 5 s, or every minute once about 100 events are refused.

use std::time::Duration;

use outbox_core::{Promotion, RefusedEvent, RouteReport, StoreError, StoreErrorKind};
use tokio::time::Instant;

use crate::db::error::server_error;
use crate::db::session::Sessions;
use crate::store::promote_batch::{
    Batch, BatchPromoter, CALL_TIMEOUT, DueEvent, Position, TIME_BUDGET, may_be_caused_by_one_event,
};
use crate::store::promote_unseen::Unseen;

/// A call stops after PostgreSQL has rejected this many batches, because each writes an error to the server log.
const MAX_REJECTIONS: u32 = 100;

/// The interval between retries of the backlog.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// The factor by which a scan shrinks its batch after a rejection, and grows it after a success.
const SIZE_FACTOR: u32 = 10;

/// One promotion call that skips rejected events.
pub(super) struct SkippingCall<'a> {
    sessions: &'a Sessions,
    batches: &'a BatchPromoter,
    started: Instant,
    /// The number of events promoted.
    events: u64,
    /// The number of batches rejected.
    rejections: u32,
    /// The first rejected events, as of the last scan from the beginning.
    refused: Vec<RefusedEvent>,
}

impl<'a> SkippingCall<'a> {
    /// `refused` is the result of the previous call.
    pub(super) fn new(sessions: &'a Sessions, batches: &'a BatchPromoter, refused: Vec<RefusedEvent>) -> Self {
        Self { sessions, batches, started: Instant::now(), events: 0, rejections: 0, refused }
    }

    /// Promotes the due events after the `backlog` of the previous call. Then retries that backlog, if it is due.
    pub(super) async fn run(mut self, backlog: Option<RejectedBacklog>) -> Result<Outcome, StoreError> {
        let start = match &backlog {
            Some(backlog) => backlog.end.clone(),
            None => Position::beginning(),
        };
        let Progress { last_rejected, is_finished } = self.scan(start, None).await?;

        let backlog = match backlog {
            // One call was enough to try all rejected events, so the next one can start from the beginning again. That
            // also finds, without delay, an event that commits late and is due earlier than the rejected ones.
            None if is_finished => None,
            None => Some(RejectedBacklog::new(last_rejected, self.started)),
            Some(backlog) => {
                let backlog = RejectedBacklog { end: last_rejected, ..backlog };
                let is_retry_due = is_finished && self.started >= backlog.retry_at;
                if is_retry_due { self.retry(backlog).await? } else { Some(backlog) }
            }
        };

        let refusal = self.refused.first().map(|event| StoreError::new(StoreErrorKind::Failed, event.to_string()));
        let promotion = Promotion { events: self.events, more: !is_finished, refusal };
        Ok(Outcome { promotion, backlog, refused: self.refused })
    }

    /// Continues the retry of the backlog. Returns the backlog for the next call, or `None` if it is no longer needed.
    async fn retry(&mut self, backlog: RejectedBacklog) -> Result<Option<RejectedBacklog>, StoreError> {
        let starts_at_beginning = !backlog.retried_through.is_event();
        let progress = self.scan(backlog.retried_through.clone(), Some(&backlog.end)).await?;

        if !progress.is_finished {
            return Ok(Some(RejectedBacklog { retried_through: progress.last_rejected, ..backlog }));
        }
        if starts_at_beginning {
            // The whole retry fitted into this call, so the rejected events are few enough to try in every call again.
            return Ok(None);
        }
        Ok(Some(RejectedBacklog::new(backlog.end, self.started)))
    }

    /// Promotes the due events after `position`, and skips the rejected ones. Stops once it has skipped `end`, if that
    /// is given, or when the call has run out of time or rejections.
    ///
    /// Promoted events leave `scheduled`, so `position` needs to move only to skip a rejected one.
    async fn scan(&mut self, mut position: Position, end: Option<&Position>) -> Result<Progress, StoreError> {
        if !position.is_event() {
            self.refused.clear();
        }

        // Start with a single event: the first one is the most likely to have been rejected before.
        let mut batch_size = 1;
        // A rejection lowers this limit, so that batches stay small until the rejected event is found.
        let mut size_limit = self.batches.max_size();

        while self.rejections < MAX_REJECTIONS && self.started.elapsed() < TIME_BUDGET {
            if end == Some(&position) {
                return Ok(Progress { last_rejected: position, is_finished: true });
            }

            match self.promote_after(&position, batch_size).await {
                Ok(batch) if batch.events > 0 => {
                    self.events += batch.events;
                    batch_size = size_limit.min(batch_size * SIZE_FACTOR);
                }
                // The batch held only events that wait behind a locked one, so skip their aggregate.
                Ok(batch) if batch.has_passed => match self.next_event(&position).await? {
                    Some(waiting) => position = waiting.position,
                    None => return Ok(Progress { last_rejected: position, is_finished: true }),
                },
                Ok(_) => return Ok(Progress { last_rejected: position, is_finished: true }),
                Err(error) if may_be_caused_by_one_event(&error) => {
                    self.rejections += 1;

                    if batch_size > 1 {
                        size_limit = (batch_size / SIZE_FACTOR).max(1);
                        batch_size = size_limit;
                        continue;
                    }

                    // The batch held only the rejected event, so skip that.
                    let Some(rejected) = self.next_event(&position).await? else {
                        return Ok(Progress { last_rejected: position, is_finished: true });
                    };
                    position = rejected.position.clone();
                    self.record(rejected, &error);
                    size_limit = self.batches.max_size();
                }
                Err(error) => return Err(error),
            }
        }

        Ok(Progress { last_rejected: position, is_finished: false })
    }

    fn record(&mut self, event: DueEvent, error: &StoreError) {
        let is_listed = self.refused.iter().any(|listed| listed.event_id == event.event_id);
        if !is_listed && self.refused.len() < RouteReport::MAX_REFUSED {
            let DueEvent { event_id, aggregate_type, aggregate_id, .. } = event;
            self.refused.push(RefusedEvent { event_id, aggregate_type, aggregate_id, reason: reason(error) });
        }
    }

    async fn promote_after(&self, position: &Position, batch_size: u32) -> Result<Batch, StoreError> {
        // A rejected event is before `position` too, and must not move the start back.
        let unseen = Unseen::nothing();
        let call = self.batches.promote_after(self.sessions, position, &unseen, batch_size);
        self.sessions.within("promoting a scheduled event", CALL_TIMEOUT, call).await
    }

    async fn next_event(&self, position: &Position) -> Result<Option<DueEvent>, StoreError> {
        let call = self.batches.next_event(self.sessions, position);
        self.sessions.within("promoting a scheduled event", CALL_TIMEOUT, call).await
    }
}

/// Returns PostgreSQL's message, which names the constraint or is the trigger's own. The error's detail is left out,
/// because it has the whole row.
fn reason(error: &StoreError) -> String {
    let Some(sqlx::Error::Database(cause)) = server_error(error) else { return error.to_string() };

    // A data exception, such as a failed cast, quotes the value. That can be a part of the payload.
    match cause.code() {
        Some(code) if code.starts_with("22") => {
            let before_value = cause.message().split(['"', '«', '»', ':']).next().unwrap_or_default();
            format!("{} (SQLSTATE {code})", before_value.trim_end())
        }
        _ => cause.message().to_owned(),
    }
}

/// The result of a [`SkippingCall`].
pub(super) struct Outcome {
    pub(super) promotion: Promotion,
    /// The backlog to pass to the next call.
    pub(super) backlog: Option<RejectedBacklog>,
    /// The first rejected events, in due order.
    pub(super) refused: Vec<RefusedEvent>,
}

/// How far a scan got.
struct Progress {
    /// The last skipped event, or the start of the scan if none was skipped.
    last_rejected: Position,
    /// The scan reached its end before the call ran out of time or rejections.
    is_finished: bool,
}

/// Rejected events that are too many to try in every call.
#[derive(Debug, Clone)]
pub(super) struct RejectedBacklog {
    /// The last rejected event. Calls start after it.
    end: Position,
    /// How far the retry has got. It goes from the beginning to `end`, which can take several calls.
    retried_through: Position,
    /// When the next retry starts.
    retry_at: Instant,
}

impl RejectedBacklog {
    /// Creates a backlog whose retry starts at the beginning, one interval from `now`.
    fn new(end: Position, now: Instant) -> Self {
        Self { end, retried_through: Position::beginning(), retry_at: now + RETRY_INTERVAL }
    }
}
