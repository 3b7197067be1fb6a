//! The two bulk changes that send events again, by inserting them into the table `events`. A *redrive* takes them from
//! the dead letters, and a *replay* from the history of published events.
//!
//! If the database rejects a batch, both halve the batch until they have found the row at fault. They skip that row,
//! report it and continue.
//!
//! The history has no index for the filters, so a replay *scans* it once for many batches, and keeps the result. If
//! another session moves or deletes one of those rows meanwhile, that is a *conflict*, and the replay scans again.

use std::collections::VecDeque;
use std::time::Instant;

use outbox_core::Bisect;
use outbox_pg::dead_letters::Redriven as IdPolicy;
use outbox_pg::history::Published;
use outbox_pg::operator::{Operator, Selector};
use outbox_pg::{SchemaName, dead_letters, history};
use sqlx::PgConnection;
use sqlx::error::DatabaseError;

use super::database::{Limits, TIMEOUT, run_query, within};
use super::error::{AdminError, ErrorCode, Result};
use super::progress::{Batch, Progress};
use super::request::Change;

/// A replay fails after this many conflicts in a row.
const MAX_CONFLICTS: u32 = 10;

/// The SQLSTATE classes of errors that a single row causes: a bad value, a violated constraint and an exception that a
/// trigger raises.
const ROW_ERROR_CLASSES: [&str; 3] = ["22", "23", "P0"];

/// The settings of a redrive or replay, and the state that it keeps between batches.
#[derive(Debug)]
pub(super) struct Resender {
    /// Whether the events keep their IDs or get new ones.
    id_policy: IdPolicy,
    /// Set for a replay to one queued destination. The events are then copied to its queue, which has this schema,
    /// instead of being moved back to the outbox.
    target_queue: Option<SchemaName>,
    /// The number of rows in the next insert. It halves after a rejection, and doubles after a success.
    batch_size: Bisect,
    scan: Scan,
}

impl Resender {
    pub(super) fn new(change: &Change) -> Self {
        let batch_size = change.batch_size.unwrap_or(u32::MAX).min(dead_letters::MAX_CHANGED);
        Self {
            id_policy: if change.new_id { IdPolicy::NewId } else { IdPolicy::SameId },
            target_queue: change.into.clone(),
            batch_size: Bisect::new(batch_size as usize),
            scan: Scan::default(),
        }
    }

    /// Redrives the next batch of dead letters. Every call makes progress: it commits a batch, or skips a rejected row.
    pub(super) async fn redrive(&mut self, cx: &mut Context<'_>, after: i64) -> Result<Batch> {
        loop {
            let size = self.batch_size.size();
            let limit = u32::try_from(size).unwrap_or(u32::MAX);
            let insert =
                dead_letters::redrive(cx.conn, cx.schema, cx.selector, cx.operator, self.id_policy, after, limit);

            match run_insert(cx.schema, insert).await? {
                Insert::Accepted(changed) => {
                    self.batch_size.succeeded();
                    return Ok(Batch::from(changed));
                }
                // Try again with half of the rows.
                Insert::Rejected(_) if size > 1 => self.batch_size.failed(size),
                // The batch had a single row, so that row is at fault.
                Insert::Rejected(reason) => return skip_dead_letter(cx, after, &reason).await,
            }
        }
    }

    /// Replays the next batch of the history, after scanning it if necessary.
    pub(super) async fn replay(&mut self, cx: &mut Context<'_>, after: i64) -> Result<Batch> {
        if self.scan.conflicts == MAX_CONFLICTS {
            let message = "another session is replaying or moving the remaining events; try again when it has finished";
            return Err(AdminError::new(ErrorCode::Busy, message));
        }

        if self.scan.pending.is_empty() || self.scan.is_stale() {
            let rows = scan_history(cx.conn, cx.schema, cx.selector, after, cx.limits).await?;
            cx.progress.vanished += self.scan.count_missing_from(&rows);
            self.scan.replace_pending(rows, cx.limits.scan_rows);

            // The caller's rate limit applies to the transactions, so the time of the scan is left out.
            cx.progress.batch_started = Some(Instant::now());
        }

        self.replay_pending(cx).await
    }

    /// Replays one batch of the scanned rows, which normally takes one insert.
    ///
    /// Several history rows can have the same ID. The next batch starts after an ID, and would miss the rest of them.
    /// So this goes on inserting while the next row has the ID of the last one that it has finished.
    async fn replay_pending(&mut self, cx: &mut Context<'_>) -> Result<Batch> {
        let mut affected = 0;
        let mut last_finished_id = None;

        while let Some(&Published { id, event_id, .. }) = self.scan.pending.front() {
            let starts_next_batch = last_finished_id.is_some_and(|finished_id| finished_id != id);
            if starts_next_batch {
                break;
            }

            let size = self.batch_size.size().min(self.scan.pending.len());
            match self.insert_pending(cx, size).await? {
                Replayed::Sent(count) => {
                    self.batch_size.succeeded();
                    affected += count as u64;
                    last_finished_id = self.scan.finish_first(count);
                }
                // Try again with half of the rows.
                Replayed::Rejected(_) if size > 1 => self.batch_size.failed(size),
                Replayed::Rejected(reason) => {
                    cx.progress.record_rejection(event_id, &reason);
                    last_finished_id = self.scan.finish_first(1);
                }
                // The next batch scans again from this row, so that it replays the remaining rows in order.
                Replayed::Conflict => {
                    self.scan.conflicts += 1;
                    return Ok(Batch::continuing_after(id.saturating_sub(1), affected));
                }
            }
        }

        match last_finished_id {
            Some(id) if self.scan.may_have_more() => Ok(Batch::continuing_after(id, affected)),
            _ => Ok(Batch::last(affected)),
        }
    }

    /// Inserts up to `size` pending rows in one transaction.
    async fn insert_pending(&mut self, cx: &mut Context<'_>, size: usize) -> Result<Replayed> {
        let rows = &self.scan.pending.make_contiguous()[..size];

        let insert = match &self.target_queue {
            // The copies in a queue always keep their IDs.
            Some(queue) => {
                let copy_to_queue = history::backfill(cx.conn, cx.schema, cx.selector, cx.operator, queue, rows);
                run_insert(cx.schema, copy_to_queue).await?
            }
            None => {
                let move_to_outbox =
                    history::replay(cx.conn, cx.schema, cx.selector, cx.operator, self.id_policy, rows);
                run_insert(cx.schema, move_to_outbox).await?
            }
        };

        Ok(match insert {
            Insert::Accepted(Some(count)) => Replayed::Sent(count),
            Insert::Accepted(None) => Replayed::Conflict,
            Insert::Rejected(reason) => Replayed::Rejected(reason),
        })
    }
}

/// What one batch borrows from its job.
pub(super) struct Context<'a> {
    pub(super) conn: &'a mut PgConnection,
    pub(super) schema: &'a SchemaName,
    pub(super) limits: Limits,
    /// The events to send again.
    pub(super) selector: &'a Selector,
    /// The actor and the reason, for the audit log.
    pub(super) operator: &'a Operator,
    pub(super) progress: &'a mut Progress,
}

/// The latest history scan of a replay.
#[derive(Debug, Default)]
struct Scan {
    /// The scanned rows that have not been replayed yet, in ID order.
    pending: VecDeque<Published>,
    /// The scan reached its row limit, so more rows may follow.
    is_truncated: bool,
    /// The number of conflicts since the last finished row.
    conflicts: u32,
}

impl Scan {
    /// Whether another session has changed the history since the scan.
    const fn is_stale(&self) -> bool {
        self.conflicts > 0
    }

    fn may_have_more(&self) -> bool {
        self.is_truncated || !self.pending.is_empty()
    }

    /// Counts the pending rows that a new scan no longer has.
    fn count_missing_from(&self, new_rows: &[Published]) -> usize {
        let Some(last) = self.pending.back() else { return 0 };

        // Both lists are in ID order. If the new one has fewer rows up to the last pending ID, the rest are gone.
        let found_again = new_rows.partition_point(|row| row.id <= last.id);
        self.pending.len().saturating_sub(found_again)
    }

    fn replace_pending(&mut self, rows: Vec<Published>, row_limit: u32) {
        self.is_truncated = rows.len() >= row_limit as usize;
        self.pending = rows.into();
    }

    /// Removes the first `count` pending rows, which were sent or skipped. Returns the ID of the last of them.
    fn finish_first(&mut self, count: usize) -> Option<i64> {
        self.conflicts = 0;
        let last = self.pending.drain(..count).next_back()?;
        Some(last.id)
    }
}

/// The outcome of replaying the first pending rows.
enum Replayed {
    /// This many rows were sent again. A limit on bytes can make that fewer than the batch size.
    Sent(usize),
    /// Nothing was sent, because the database rejects one of the rows. Contains the database's message.
    Rejected(String),
    /// Nothing was sent, because another session has moved or deleted some of the rows since the scan.
    Conflict,
}

/// The outcome of an insert into `events`.
enum Insert<T> {
    Accepted(T),
    /// A row is at fault. Contains the database's message.
    Rejected(String),
}

/// Returns the next selected rows of the history, with IDs above `after`.
pub(super) async fn scan_history(
    conn: &mut PgConnection,
    schema: &SchemaName,
    selector: &Selector,
    after: i64,
    limits: Limits,
) -> Result<Vec<Published>> {
    let find = history::find(conn, schema, selector, after, limits.scan_rows, limits.scan_timeout);
    within(limits.scan_timeout + TIMEOUT, find).await?.map_err(|error| AdminError::database(&error, schema))
}

/// Reports the first selected dead letter above `after` as rejected, and continues behind it.
async fn skip_dead_letter(cx: &mut Context<'_>, after: i64, reason: &str) -> Result<Batch> {
    let rows = run_query(cx.schema, dead_letters::list(cx.conn, cx.schema, cx.selector, after, 1)).await?;
    let Some(rejected) = rows.first() else { return Ok(Batch::last(0)) };

    cx.progress.record_rejection(rejected.event_id, reason);
    Ok(Batch::continuing_after(rejected.id, 0))
}

/// Runs an insert into `events`, and tells the errors that a row causes from all others.
async fn run_insert<T>(schema: &SchemaName, insert: impl Future<Output = sqlx::Result<T>>) -> Result<Insert<T>> {
    match within(TIMEOUT, insert).await? {
        Ok(result) => Ok(Insert::Accepted(result)),
        Err(sqlx::Error::Database(error)) if is_row_error(&*error) => Ok(Insert::Rejected(error.message().to_owned())),
        Err(error) => Err(AdminError::database(&error, schema)),
    }
}

fn is_row_error(error: &dyn DatabaseError) -> bool {
    let Some(sqlstate) = error.code() else { return false };
    ROW_ERROR_CLASSES.iter().any(|class| sqlstate.starts_with(class))
}
