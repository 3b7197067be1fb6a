//! The sweep lists the IDs that the reader has already passed, to find events that its other reads have missed. Those
//! can be rows that were inserted with an explicit ID.

use std::time::Duration;

use outbox_core::{StoreError, SweepPage};
use sqlx::{AssertSqlSafe, Executor as _};
use tokio::time::Instant;

use crate::db::session::CallError;
use crate::db::statement;
use crate::reader::context::{ReadContext, bigint};
use crate::reader::limits::ScanProgress;
use crate::reader::rows::SweepRow;
use crate::reader::state::ReadState;

/// The timeout for one page, which has only IDs and keys.
const PAGE_TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum number of rows in one page.
const PAGE_ROWS: usize = 10_000;

/// Sweeps one page of the IDs above `after`.
pub(super) async fn next_page(
    context: &ReadContext,
    state: &mut ReadState,
    after: i64,
) -> Result<SweepPage, StoreError> {
    // A sweep ends where the reader was at its start. It might never catch up with the reader, and then never restart.
    if after == 0 {
        state.sweep_end = state.cursor.sweep_limit();
    }

    // Deleted rows that are not yet vacuumed take time to scan, but do not count towards `PAGE_ROWS`. The range of IDs
    // is therefore limited too.
    let scan_end = state.sweep_end.min(state.cursor.sweep_limit());
    let read_end = scan_end.min(after.saturating_add(state.sweep_range.width()));

    let started = Instant::now();
    let result = context.sessions.within("sweeping", PAGE_TIMEOUT, fetch(context, state, after, read_end)).await;
    if result.is_err() {
        state.sweep_range.reset();
    }
    let rows = result?;

    // A full page may have stopped short of `read_end`.
    let is_full = rows.len() >= PAGE_ROWS;
    let covered_through = match rows.last() {
        Some(last) if is_full => last.id,
        _ => read_end,
    };
    state.sweep_range.record_scan(ScanProgress { covered_through, read_end, scan_end }, started.elapsed());

    let scanned_rows = rows.len();
    let unknown = rows
        .into_iter()
        .filter(|row| row.is_ours && state.cursor.is_untracked(row.id))
        .map(|row| (row.id, row.key))
        .collect();
    let has_more = is_full || read_end < scan_end;
    Ok(SweepPage { unknown, next: has_more.then_some(covered_through), scanned_rows })
}

/// Fetches the first rows in the range `after < id <= through`.
async fn fetch(context: &ReadContext, state: &ReadState, after: i64, through: i64) -> Result<Vec<SweepRow>, CallError> {
    let mut session = context.sessions.open().await?;
    context.begin(session.connection(), state).await?;

    let query =
        statement::query(AssertSqlSafe(&*context.reads().sweep)).bind(after).bind(through).bind(bigint(PAGE_ROWS));
    let rows = session.connection().fetch_all(context.bind_filter(query)).await?;
    session.commit().await?;

    let is_filtered = context.is_filtered();
    rows.iter().map(|row| Ok(SweepRow::decode(row, is_filtered)?)).collect()
}
