//! Replays events from the history, one batch at a time.
//!
//! A batch, which is one step of the job, normally takes one `INSERT`, in one transaction.
//!
//! The history has no index for the filters, so a replay scans it once for many batches, and keeps the result. If
//! another session moves or deletes one of those rows meanwhile, the insert conflicts, and the replay scans again.
//!
//! Replayed events leave the history until they are published again. An event that a constraint on `events` refuses
//! stays there, and is reported.

use std::collections::VecDeque;

use outbox_core::Bisect;
use outbox_pg::dead_letters::Redriven;
use outbox_pg::history::Published;
use outbox_pg::operator::Selector;
use outbox_pg::{SchemaName, history};
use sqlx::PgConnection;

use super::change::{Change, Repair};
use super::database::{Limits, TIMEOUT, within};
use super::error::{AdminError, ErrorCode, Result};
use super::progress::Batch;
use super::resend::{Context, InsertError, id_policy, initial_insert_size, run_insert};

/// A replay fails after this many conflicts in a row.
const MAX_CONFLICTS: u32 = 10;

/// The settings of a replay, and the state that it keeps between batches.
#[derive(Debug)]
pub(super) struct Replayer {
    /// Whether the events keep their IDs or get new ones.
    id_policy: Redriven,
    /// Set for a replay to one queued destination. The events are then copied to its queue, which has this schema,
    /// instead of being moved back to the outbox.
    target_queue: Option<SchemaName>,
    repair: Option<Repair>,
    /// The number of rows in the next insert. It halves after a rejection, and doubles after a success.
    insert_size: Bisect,
    scan: Scan,
    /// The number of conflicts since a row was last sent or skipped.
    conflicts_in_a_row: u32,
}

impl Replayer {
    pub(super) fn new(change: &Change) -> Self {
        Self {
            id_policy: id_policy(change),
            target_queue: change.into.clone(),
            repair: change.repair.clone(),
            insert_size: initial_insert_size(change),
            scan: Scan::default(),
            conflicts_in_a_row: 0,
        }
    }

    /// Replays the next events with row IDs above `after_id`, where the previous batch has ended.
    pub(super) async fn run_batch(&mut self, cx: &mut Context<'_>, after_id: i64) -> Result<Batch> {
        if self.conflicts_in_a_row == MAX_CONFLICTS {
            let message = "another session is replaying or moving the remaining events; try again when it has finished";
            return Err(AdminError::new(ErrorCode::Busy, message));
        }

        let follows_conflict = self.conflicts_in_a_row > 0;
        if self.scan.pending.is_empty() || follows_conflict {
            let rows = self.find_rows(cx.conn, cx.schema, cx.selector, after_id, cx.limits).await?;
            cx.progress.vanished += self.scan.count_missing_from(&rows);
            self.scan = Scan::new(rows, cx.limits.scan_rows);

            // The caller's rate limit applies to the inserts, so the time of the scan must not count.
            cx.progress.restart_batch_clock();
        }

        self.replay_pending(cx).await
    }

    /// Returns the next rows to replay, with IDs above `after_id`. They are fewer than a scan's limit only at the end.
    pub(super) async fn find_rows(
        &self,
        conn: &mut PgConnection,
        schema: &SchemaName,
        selector: &Selector,
        mut after_id: i64,
        limits: Limits,
    ) -> Result<Vec<Published>> {
        let limit = limits.scan_rows as usize;
        let mut rows = Vec::new();

        while rows.len() < limit {
            let mut page = scan_history(conn, schema, selector, after_id, limits).await?;
            let is_last = page.len() < limit;
            after_id = page.last().map_or(after_id, |row| row.id);

            if let Some(repair) = &self.repair {
                page.retain(|row| !repair.handled.contains(&row.event_id));
            }
            rows.append(&mut page);
            if is_last {
                break;
            }
        }
        Ok(rows)
    }

    /// Replays one batch of the pending rows.
    async fn replay_pending(&mut self, cx: &mut Context<'_>) -> Result<Batch> {
        let mut affected = 0;

        while let Some(&Published { id: first_id, event_id, .. }) = self.scan.pending.front() {
            let handled_rows = match self.insert_halving_on_rejection(cx).await? {
                Outcome::Sent { rows } => {
                    affected += rows as u64;
                    rows
                }
                Outcome::FirstRowRejected { reason } => {
                    cx.progress.record_rejection(event_id, &reason);
                    1
                }
                Outcome::Conflict => {
                    // The next batch scans again from the first pending row, to replay the remaining rows in order.
                    self.conflicts_in_a_row += 1;
                    return Ok(Batch::continuing_at(first_id, affected));
                }
            };

            let last_id = self.scan.pending[handled_rows - 1].id;
            self.scan.pending.drain(..handled_rows);
            self.conflicts_in_a_row = 0;

            // Several history rows can have the same ID. The next batch starts after an ID, and would miss the rest of
            // them, so they must be part of this batch.
            let next_has_same_id = self.scan.pending.front().is_some_and(|next| next.id == last_id);
            if !next_has_same_id {
                return Ok(self.end_batch_after(last_id, affected));
            }
        }

        // The scan has found no rows.
        Ok(Batch::last(affected))
    }

    fn end_batch_after(&self, last_id: i64, affected: u64) -> Batch {
        if self.scan.may_have_more() { Batch::continuing_after(last_id, affected) } else { Batch::last(affected) }
    }

    /// Inserts the first pending rows. If the database rejects one of them, tries again with half of the rows.
    async fn insert_halving_on_rejection(&mut self, cx: &mut Context<'_>) -> Result<Outcome> {
        loop {
            let size = self.insert_size.size().min(self.scan.pending.len());

            match self.insert(cx, size).await {
                Ok(Some(rows)) => {
                    self.insert_size.succeeded();
                    return Ok(Outcome::Sent { rows });
                }
                Ok(None) => return Ok(Outcome::Conflict),
                Err(InsertError::RowRejected(_)) if size > 1 => self.insert_size.failed(size),
                Err(InsertError::RowRejected(reason)) => return Ok(Outcome::FirstRowRejected { reason }),
                Err(InsertError::Other(error)) => return Err(error),
            }
        }
    }

    /// Inserts up to `size` pending rows in one transaction. Returns their number, or `None` after a conflict.
    async fn insert(&mut self, cx: &mut Context<'_>, size: usize) -> std::result::Result<Option<usize>, InsertError> {
        let rows = &self.scan.pending.make_contiguous()[..size];

        match &self.target_queue {
            // The copies in a queue always keep their IDs.
            Some(queue) => {
                let copy_to_queue = history::backfill(cx.conn, cx.schema, cx.selector, cx.operator, queue, rows);
                run_insert(cx.schema, copy_to_queue).await
            }
            None if self.repair.is_some() => {
                run_insert(cx.schema, history::repair(cx.conn, cx.schema, cx.selector, cx.operator, rows)).await
            }
            None => {
                let move_to_outbox =
                    history::replay(cx.conn, cx.schema, cx.selector, cx.operator, self.id_policy, rows);
                run_insert(cx.schema, move_to_outbox).await
            }
        }
    }
}

/// What became of the first pending rows.
enum Outcome {
    /// At least one row was sent again. A limit on bytes can make that fewer than the insert size.
    Sent { rows: usize },
    /// Nothing was sent. `reason` is the database's message.
    FirstRowRejected { reason: String },
    /// Nothing was sent, because another session has moved or deleted some of the rows since the scan.
    Conflict,
}

/// The latest history scan of a replay.
#[derive(Debug, Default)]
struct Scan {
    /// The scanned rows that have not been replayed yet, in ID order.
    pending: VecDeque<Published>,
    /// The scan reached its row limit, so more rows may follow.
    is_truncated: bool,
}

impl Scan {
    fn new(rows: Vec<Published>, row_limit: u32) -> Self {
        Self { is_truncated: rows.len() >= row_limit as usize, pending: rows.into() }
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
}

/// Returns the next selected rows of the history, with IDs above `after_id`.
pub(super) async fn scan_history(
    conn: &mut PgConnection,
    schema: &SchemaName,
    selector: &Selector,
    after_id: i64,
    limits: Limits,
) -> Result<Vec<Published>> {
    let find = history::find(conn, schema, selector, after_id, limits.scan_rows, limits.scan_timeout);
    within(limits.scan_timeout + TIMEOUT, find).await?.map_err(|error| AdminError::database(&error, schema))
}
