//! Applies an operator's bulk change, such as redriving dead letters, one batch at a time.
//!
//! The caller calls [`Job::step`] until the job is complete. Each step handles the next selected events in row ID
//! order, and changes them in short, audited transactions. In a dry run, it only counts them.
//!
//! A job selects only the events before its *cutoff*. That is the time at which it began, or the filter's `before` if
//! that is earlier. The operator has not seen later events. Also, an event that the job sends again could otherwise
//! fail or be published, and then be selected a second time.
//!
//! The futures of the queries are large, so they are boxed to keep the callers' futures small.

use std::time::{Instant, SystemTime};

use outbox_core::{Routes, rfc3339_micros};
use outbox_pg::operator::{Operator, Selector};
use outbox_pg::{blocked, dead_letters, events, retention, retries, scheduled};

use super::database::{Database, read, run_query};
use super::error::Result;
use super::progress::{Batch, Progress};
use super::request::{Action, BEFORE_FIRST_ROW, Change, ensure, operator};
use super::resend::{Context, Resender, scan_history};
use super::response::{Count, Preview};

/// An [`Action`] on the selected events. Call [`step`](Self::step) until `progress().next` is `None`.
#[derive(Debug)]
pub(crate) struct Job {
    database: Database,
    action: Action,
    /// The events to change. Its `before` is `cutoff`.
    selector: Selector,
    cutoff: SystemTime,
    /// The actor and the reason, for the audit log.
    operator: Operator,
    dry_run: bool,
    /// Does the work of a redrive or a replay.
    resender: Resender,
    progress: Progress,
}

impl Job {
    /// `now` is the database time. `routes` are the active routes, if the change's filter refers to them.
    pub(super) fn new(
        database: Database,
        action: Action,
        change: Change,
        now: SystemTime,
        routes: Option<Routes>,
    ) -> Result<Self> {
        let resender = Resender::new(&change);

        // A job that continues an earlier one counts as having begun when that one did.
        let began = change.parse_until()?.unwrap_or(now);
        ensure(began <= now, "until", "must not be in the future; use the value from the previous response")?;

        let mut selector = change.filter.resolve(now, routes)?;
        let mut progress = Progress { next: Some(change.after), ..Progress::default() };

        let cutoff = if action == Action::PurgeHistory {
            // A purge goes by its filter alone. `Change::validate` has required `before`.
            selector.before.unwrap_or(SystemTime::UNIX_EPOCH)
        } else {
            progress.until = Some(began);
            selector.before.map_or(began, |before| before.min(began))
        };
        selector.before = Some(cutoff);

        let operator = operator(change.actor, change.reason);
        Ok(Self { database, action, selector, cutoff, operator, dry_run: change.dry_run, resender, progress })
    }

    pub(crate) const fn progress(&self) -> &Progress {
        &self.progress
    }

    pub(crate) const fn cutoff(&self) -> SystemTime {
        self.cutoff
    }

    /// Returns the fix to suggest for the rows in `progress().rejected`.
    pub(crate) fn fix(&self) -> &'static str {
        match self.action {
            Action::Replay => "fix the rows in the history table, or the constraint, then replay them",
            _ => "fix the rows in the dead_letters table, then redrive them",
        }
    }

    /// Counts the selected events with a single query, so the count may be only a lower bound. It serves the console,
    /// which offers every action but a purge.
    pub(super) async fn preview(mut self) -> Result<Preview> {
        let count = if matches!(self.action, Action::Redrive | Action::Discard) {
            // One page holds few dead letters. The query that groups them counts far more, so take its total.
            let max_groups = 1;
            let (_groups, total) = read!(self.database, dead_letters::reasons, &self.selector, max_groups).await?;
            Count::from(total)
        } else {
            let first_batch = Box::pin(self.count_batch(BEFORE_FIRST_ROW)).await?;
            Count { rows: first_batch.affected, exact: first_batch.next.is_none() }
        };

        Ok(Preview { count, since: self.selector.since.map(rfc3339_micros), before: rfc3339_micros(self.cutoff) })
    }

    /// Processes one batch. After an error or cancellation, the batch may or may not have committed.
    pub(crate) async fn step(&mut self) -> Result<()> {
        let Some(after) = self.progress.next else { return Ok(()) };

        self.progress.batch_started = Some(Instant::now());
        let batch = if self.dry_run {
            Box::pin(self.count_batch(after)).await?
        } else {
            Box::pin(self.apply_batch(after)).await?
        };

        self.progress.affected += batch.affected;
        self.progress.next = batch.next;
        Ok(())
    }

    /// Counts one batch of the events with IDs above `after`, without changing them.
    async fn count_batch(&mut self, after: i64) -> Result<Batch> {
        let selector = &self.selector;

        match self.action {
            Action::RetryNow => {
                let rows = read!(self.database, retries::list, selector, after, retries::MAX_CHANGED).await?;
                Ok(count_page(&rows, retries::MAX_CHANGED, |row| row.id))
            }
            Action::RetryBlocked | Action::SkipBlocked => {
                let rows = read!(self.database, blocked::list, selector, after, blocked::MAX_CHANGED).await?;
                Ok(count_page(&rows, blocked::MAX_CHANGED, |row| row.id))
            }
            Action::Redrive | Action::Discard => {
                let rows = read!(self.database, dead_letters::list, selector, after, dead_letters::MAX_CHANGED).await?;
                Ok(count_page(&rows, dead_letters::MAX_CHANGED, |row| row.id))
            }
            Action::DiscardEvents => {
                let counted = read!(self.database, events::count_undelivered, selector, after).await?;
                Ok(Batch::from(counted))
            }
            Action::CancelScheduled => {
                let rows = read!(self.database, scheduled::list, selector, after, scheduled::MAX_CHANGED).await?;
                Ok(count_page(&rows, scheduled::MAX_CHANGED, |row| row.id))
            }
            Action::Replay => {
                let limits = self.database.limits;
                let (conn, schema) = self.database.ensure_open().await?;
                let rows = scan_history(conn, schema, selector, after, limits).await?;
                Ok(count_page(&rows, limits.scan_rows, |row| row.id))
            }
            // One query counts all batches of a purge, but it stops counting at a limit.
            Action::PurgeHistory => {
                let count = read!(self.database, retention::count, self.cutoff).await?;
                self.progress.is_lower_bound = !count.exact;
                Ok(Batch::last(count.rows))
            }
        }
    }

    /// Changes one batch of the events with IDs above `after`.
    async fn apply_batch(&mut self, after: i64) -> Result<Batch> {
        let limits = self.database.limits;
        let selector = &self.selector;
        let operator = &self.operator;
        let progress = &mut self.progress;
        let (conn, schema) = self.database.ensure_open().await?;

        let changed = match self.action {
            Action::RetryNow => run_query(schema, retries::retry_now(conn, schema, selector, operator, after)).await?,
            Action::RetryBlocked => run_query(schema, blocked::retry(conn, schema, selector, operator, after)).await?,
            Action::SkipBlocked => run_query(schema, blocked::skip(conn, schema, selector, operator, after)).await?,
            Action::Discard => {
                run_query(schema, dead_letters::discard(conn, schema, selector, operator, after)).await?
            }
            Action::DiscardEvents => {
                run_query(schema, events::discard(conn, schema, selector, operator, after)).await?
            }
            Action::CancelScheduled => {
                run_query(schema, scheduled::cancel(conn, schema, selector, operator, after)).await?
            }
            Action::Redrive => {
                let mut cx = Context { conn, schema, limits, selector, operator, progress };
                return self.resender.redrive(&mut cx, after).await;
            }
            Action::Replay => {
                let mut cx = Context { conn, schema, limits, selector, operator, progress };
                return self.resender.replay(&mut cx, after).await;
            }
            Action::PurgeHistory => {
                let purged = run_query(schema, retention::purge(conn, schema, self.cutoff, operator, after)).await?;
                if purged.partition.is_some() {
                    progress.dropped_partitions += 1;
                }
                return Ok(Batch { affected: purged.events, next: purged.next });
            }
        };
        Ok(Batch::from(changed))
    }
}

/// Counts the rows of a page. If the page is full, the next one starts after its last row.
fn count_page<T>(rows: &[T], limit: u32, id_of: fn(&T) -> i64) -> Batch {
    let count = rows.len() as u64;
    match rows.last() {
        Some(last) if rows.len() >= limit as usize => Batch::continuing_after(id_of(last), count),
        _ => Batch::last(count),
    }
}
