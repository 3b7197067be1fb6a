//! Applies an operator's bulk change, such as redriving dead letters, one batch at a time.
//!
//! The caller calls [`Job::step`] until the job is complete. Each step handles the next selected events in row ID
//! order, and changes them in short, audited transactions. In a dry run, it only counts them.
//!
//! A job selects only the events before the time at which it began, or before the filter's `before` if that is earlier.
//! The operator has not seen later events. Also, an event that the job sends again could otherwise fail or be
//! published, and then be selected a second time.
//!
//! `read!(database, function, arguments…)` calls `function(connection, schema, arguments…)` in a read-only transaction.
//! The futures of the queries are large, so they are boxed to keep the callers' futures small.

use std::sync::Arc;
use std::time::SystemTime;

use outbox_core::{Routes, rfc3339_micros};
use outbox_pg::operator::{Operator, Selector};
use outbox_pg::{blocked, dead_letters, events, retention, retries, scheduled};

use super::attribution::to_operator;
use super::change::{Action, BEFORE_FIRST_ROW, Change};
use super::database::{Database, read, run_query};
use super::error::Result;
use super::local::LocalConfig;
use super::pause::describe_unaware_relay;
use super::progress::{Batch, Progress};
use super::redrive::Redriver;
use super::replay::Replayer;
use super::resend::Context;
use super::response::{Count, Preview};

/// An [`Action`] on the selected events. Call [`step`](Self::step) until `progress().next` is `None`.
#[derive(Debug)]
pub(crate) struct Job {
    database: Database,
    local: Arc<LocalConfig>,
    action: Action,
    /// The events to change. Its `before` is the cutoff.
    selector: Selector,
    /// The actor and the reason, for the audit log.
    operator: Operator,
    dry_run: bool,
    /// What the operator should know before the first batch.
    warnings: Vec<String>,
    /// Used only if the action is a redrive.
    redriver: Redriver,
    /// Used only if the action is a replay.
    replayer: Replayer,
    progress: Progress,
}

impl Job {
    /// `now` is the database time. `routes` are the active routes, if the change's filter refers to them.
    pub(super) fn new(
        database: Database,
        local: Arc<LocalConfig>,
        action: Action,
        change: Change,
        now: SystemTime,
        routes: Option<Routes>,
    ) -> Result<Self> {
        let redriver = Redriver::new(&change);
        let replayer = Replayer::new(&change);

        let began_at = change.job_began_at(now)?;
        let mut selector = change.filter.resolve(now, routes)?;
        let mut progress = Progress { next: Some(change.after), ..Progress::default() };

        // A purge deletes history by its age, so the filter's `before` alone is its cutoff.
        if action != Action::PurgeHistory {
            progress.began_at = Some(began_at);
            selector.before = match selector.before {
                Some(before) => Some(before.min(began_at)),
                None => Some(began_at),
            };
        }

        let operator = to_operator(change.reason, change.actor);
        Ok(Self {
            database,
            local,
            action,
            selector,
            operator,
            dry_run: change.dry_run,
            warnings: Vec::new(),
            redriver,
            replayer,
            progress,
        })
    }

    pub(super) fn with_warnings(self, warnings: Vec<String>) -> Self {
        Self { warnings, ..self }
    }

    pub(crate) fn warnings(&self) -> &[String] {
        &self.warnings
    }

    pub(crate) const fn progress(&self) -> &Progress {
        &self.progress
    }

    pub(crate) fn cutoff(&self) -> SystemTime {
        // Only a purge could lack a cutoff, and `Change::validate` rejects that. The fallback would select nothing.
        self.selector.before.unwrap_or(SystemTime::UNIX_EPOCH)
    }

    /// Returns advice on how to fix the rows in `progress().rejected`. Only a replay or a redrive has such rows.
    pub(crate) fn rejected_rows_advice(&self) -> &'static str {
        if self.action == Action::Replay {
            "fix the rows in the history table, or the constraint, then replay them"
        } else {
            "fix the rows in the dead_letters table, then redrive them"
        }
    }

    /// Counts the selected events with a single query, so the count may be only a lower bound. It serves the console,
    /// which offers every action but a purge.
    pub(super) async fn preview(mut self) -> Result<Preview> {
        let count = if matches!(self.action, Action::Redrive | Action::Discard) {
            self.count_dead_letters().await?
        } else {
            let first_batch = Box::pin(self.count_batch(BEFORE_FIRST_ROW)).await?;
            Count { rows: first_batch.affected, exact: first_batch.next.is_none() }
        };

        Ok(Preview { count, since: self.selector.since.map(rfc3339_micros), before: rfc3339_micros(self.cutoff()) })
    }

    /// Counts the selected dead letters, up to `dead_letters::MAX_GROUPED`, which is far above the size of a batch.
    async fn count_dead_letters(&mut self) -> Result<Count> {
        // The query that groups dead letters by error also returns their total, however few groups are requested.
        let max_groups = 1;
        let (_groups, total) = read!(self.database, dead_letters::reasons, &self.selector, max_groups).await?;
        Ok(Count::from(total))
    }

    /// Processes one batch. After an error or cancellation, the batch may or may not have committed.
    pub(crate) async fn step(&mut self) -> Result<()> {
        let Some(after_id) = self.progress.next else { return Ok(()) };

        self.progress.restart_batch_clock();
        let batch = if self.dry_run {
            Box::pin(self.count_batch(after_id)).await?
        } else {
            Box::pin(self.apply_batch(after_id)).await?
        };

        self.progress.affected += batch.affected;
        self.progress.next = batch.next;
        Ok(())
    }

    /// Counts one batch of the events with row IDs above `after_id`, without changing them.
    async fn count_batch(&mut self, after_id: i64) -> Result<Batch> {
        let selector = &self.selector;

        match self.action {
            Action::RetryNow => {
                let rows = read!(self.database, retries::list, selector, after_id, retries::MAX_CHANGED).await?;
                Ok(count_page(&rows, retries::MAX_CHANGED, |row| row.id))
            }
            Action::RetryBlocked | Action::SkipBlocked => {
                let rows = read!(self.database, blocked::list, selector, after_id, blocked::MAX_CHANGED).await?;
                Ok(count_page(&rows, blocked::MAX_CHANGED, |row| row.id))
            }
            Action::Redrive | Action::Discard => {
                let rows =
                    read!(self.database, dead_letters::list, selector, after_id, dead_letters::MAX_CHANGED).await?;
                Ok(count_page(&rows, dead_letters::MAX_CHANGED, |row| row.id))
            }
            Action::DiscardEvents => {
                let counted = read!(self.database, events::count_undelivered, selector, after_id).await?;
                Ok(Batch::from(counted))
            }
            Action::CancelScheduled => {
                let rows = read!(self.database, scheduled::list, selector, after_id, scheduled::MAX_CHANGED).await?;
                Ok(count_page(&rows, scheduled::MAX_CHANGED, |row| row.id))
            }
            Action::Replay => {
                let limits = self.database.limits;
                let (conn, schema) = self.database.ensure_open().await?;
                let rows = self.replayer.find_rows(conn, schema, selector, after_id, limits).await?;
                Ok(count_page(&rows, limits.scan_rows, |row| row.id))
            }
            // One query counts all batches of a purge, but it stops counting at a limit.
            Action::PurgeHistory => {
                let cutoff = self.cutoff();
                let count = read!(self.database, retention::count, cutoff).await?;
                self.progress.is_lower_bound = !count.exact;
                Ok(Batch::last(count.rows))
            }
        }
    }

    /// Changes one batch of the events with row IDs above `after_id`.
    async fn apply_batch(&mut self, after_id: i64) -> Result<Batch> {
        let cutoff = self.cutoff();
        let limits = self.database.limits;
        let selector = &self.selector;
        let operator = &self.operator;
        let progress = &mut self.progress;
        let (conn, schema) = self.database.ensure_open().await?;

        match self.action {
            Action::RetryNow => {
                run_query(schema, retries::retry_now(conn, schema, selector, operator, after_id)).await.map(Batch::from)
            }
            Action::RetryBlocked => {
                run_query(schema, blocked::retry(conn, schema, selector, operator, after_id)).await.map(Batch::from)
            }
            Action::SkipBlocked => {
                run_query(schema, blocked::skip(conn, schema, selector, operator, after_id)).await.map(Batch::from)
            }
            Action::Discard => run_query(schema, dead_letters::discard(conn, schema, selector, operator, after_id))
                .await
                .map(Batch::from),
            Action::DiscardEvents => {
                let discard = events::discard(conn, schema, selector, operator, after_id);
                let discarded = run_query(schema, discard).await?;

                let relays = discarded.unaware_relays.iter().map(describe_unaware_relay);
                progress.not_reached = relays.map(|text| self.local.add_command_flags(&text)).collect();
                Ok(Batch::from(discarded.changed))
            }
            Action::CancelScheduled => {
                run_query(schema, scheduled::cancel(conn, schema, selector, operator, after_id)).await.map(Batch::from)
            }
            Action::Redrive => {
                let mut cx = Context { conn, schema, limits, selector, operator, progress };
                self.redriver.run_batch(&mut cx, after_id).await
            }
            Action::Replay => {
                let mut cx = Context { conn, schema, limits, selector, operator, progress };
                self.replayer.run_batch(&mut cx, after_id).await
            }
            Action::PurgeHistory => {
                let purged = run_query(schema, retention::purge(conn, schema, cutoff, operator, after_id)).await?;
                if purged.partition.is_some() {
                    progress.dropped_partitions += 1;
                }
                Ok(Batch { affected: purged.events, next: purged.next })
            }
        }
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
