//! Makes a quick read, which fetches the next new events in one round trip.
//!
//! It either finds every new event or is discarded, and the reader then makes a `sampled` read instead.

use outbox_core::{Claimed, ReadBatch, StoreError};
use tokio::time::Instant;

use crate::db::session::CallError;
use crate::reader::context::{ReadContext, row_ids};
use crate::reader::cursor::QuickBounds;
use crate::reader::limits::BASE_TIMEOUT;
use crate::reader::page::{Page, PageEnd};
use crate::reader::plans::QuickLimits;
use crate::reader::rows;
use crate::reader::state::ReadState;

/// The result of a quick read.
pub(super) enum Quick<T> {
    /// The read has found every new event.
    Complete(T),
    /// The read may have missed events. The cursor has not moved.
    Discarded,
}

/// Makes a quick read, and advances the cursor if it is complete. Cancel safe.
pub(super) async fn read(
    context: &ReadContext,
    state: &mut ReadState,
    bounds: &QuickBounds,
    limits: QuickLimits,
) -> Result<Quick<ReadBatch>, StoreError> {
    state.planner.record_quick_start();
    let fetched =
        context.sessions.within("reading events", BASE_TIMEOUT, fetch(context, state, bounds, limits)).await?;
    let Quick::Complete(events) = fetched else { return Ok(Quick::Discarded) };

    state.planner.record_quick_success(events.len());
    state.record_highest_id(&events);
    let late = state.cursor.advance_after_quick_read(&row_ids(&events));

    let covered_through = state.cursor.position();
    Ok(Quick::Complete(ReadBatch { events, complete: true, late, covered_through, passed_over: Vec::new() }))
}

/// Makes the database call, and decides whether its rows can be used.
async fn fetch(
    context: &ReadContext,
    state: &mut ReadState,
    bounds: &QuickBounds,
    limits: QuickLimits,
) -> Result<Quick<Vec<Claimed>>, CallError> {
    let mut session = context.sessions.open().await?;
    let crash_check = state.epoch.crash_check_for(&session);
    let sent_at = Instant::now();
    let rows = context
        .sql
        .prepared
        .quick_read(&mut session, crash_check, bounds, limits, &context.matching, context.buckets)
        .await?;

    // There is always a row, even without events, and each one also describes the server. If that has restarted or is a
    // replica, the read fails and the connection is closed. Otherwise the connection returns to the pool.
    let first = rows.first().ok_or(sqlx::Error::RowNotFound)?;
    let server = state.epoch.verify_and_record(&context.sql.schema, first, sent_at)?;
    session.keep();

    let snapshot = rows::quick_snapshot(first)?;
    let page = Page::from_rows(&rows, limits.events)?;

    // More events may follow a full page.
    let is_page_full = page.end == PageEnd::Full;
    // To bound its work, the statement scans nothing once too many new IDs have been allocated.
    let was_scan_skipped = server.sequence > bounds.max_sequence;
    // After a command such as `ALTER TABLE` has rewritten a table, it appears empty to older snapshots.
    let may_have_seen_empty_table = server.is_table_rewritten;
    if is_page_full || was_scan_skipped || may_have_seen_empty_table {
        return Ok(Quick::Discarded);
    }

    // A long-running transaction that has just committed may have events below the start of this read. The statement
    // returns its snapshot only while there are such transactions.
    if snapshot.is_some_and(|snapshot| state.cursor.must_discard_quick_read(&snapshot)) {
        return Ok(Quick::Discarded);
    }

    Ok(Quick::Complete(page.events))
}
