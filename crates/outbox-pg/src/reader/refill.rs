//! Refills the relay's buffer: reloads by key the events that it has spilled, or has asked a read to skip.

use outbox_core::{Claimed, ReadBatch, StoreError};
use sqlx::AssertSqlSafe;
use sqlx::postgres::PgConnection;
use tokio::time::Instant;

use crate::db::session::CallError;
use crate::db::statement;
use crate::reader::context::{PgQuery, ReadContext, bigint, row_ids, signed_keys};
use crate::reader::cursor::Cursor;
use crate::reader::limits::{BASE_TIMEOUT, ScanProgress};
use crate::reader::state::ReadState;

/// The maximum number of rows that one refill scans. Such a scan takes tens of milliseconds.
const MAX_SCANNED_ROWS: i64 = 100_000;

/// A read of the events of some ordering keys, in the range `after < id <= through`.
#[derive(Clone, Copy)]
pub(super) struct Refill<'a> {
    pub(super) keys: &'a [u64],
    pub(super) after: i64,
    pub(super) through: i64,
    pub(super) max_events: usize,
    pub(super) max_bytes: usize,
}

/// Reads the first page of the requested events. This does not affect where reads of new events start.
pub(super) async fn read(
    context: &ReadContext,
    state: &mut ReadState,
    requested: Refill<'_>,
) -> Result<ReadBatch, StoreError> {
    // Deleted rows that are not yet vacuumed take time to scan, but do not count towards `MAX_SCANNED_ROWS`. The range
    // of IDs is therefore limited too.
    let through = requested.through.min(requested.after.saturating_add(state.refill_range.width()));
    let limited = Refill { through, max_bytes: state.read_limit.bytes(requested.max_bytes), ..requested };

    let timeout = state.read_limit.timeout();
    let started = Instant::now();
    let result = context.sessions.within("rereading events", timeout, fetch(context, state, limited)).await;

    match &result {
        Ok(fetched) => {
            let progress = ScanProgress {
                covered_through: fetched.covered_through,
                read_end: through,
                scan_end: requested.through,
            };
            state.refill_range.record_scan(progress, started.elapsed());
        }
        Err(_) => state.refill_range.reset(),
    }
    state.read_limit.record_result(&result, started.elapsed());
    let Fetched { events, covered_through } = result?;

    state.cursor.mark_in_memory(&row_ids(&events));
    Ok(ReadBatch { events, complete: covered_through >= requested.through, covered_through, ..ReadBatch::default() })
}

struct Fetched {
    events: Vec<Claimed>,
    /// The ID up to which the read has scanned.
    covered_through: i64,
}

/// Makes the database calls.
async fn fetch(context: &ReadContext, state: &mut ReadState, refill: Refill<'_>) -> Result<Fetched, CallError> {
    let mut session = context.sessions.open().await?;
    let connection = session.connection();

    // Opening the transaction transfers little data, so it keeps the base timeout even when slow reads have extended
    // the overall one.
    context.sessions.within("rereading events", BASE_TIMEOUT, context.begin(connection, state)).await?;
    state.read_limit.record_response();

    let query = events_query(context, &state.cursor, refill);
    let page = context.fetch_at_least_one(connection, query, refill.max_events).await?;
    let covered_through = match page.stopped_at() {
        Some(id) => id,
        None => last_scanned_id(context, connection, refill).await?,
    };

    session.commit().await?;
    Ok(Fetched { events: page.events, covered_through })
}

fn events_query(context: &ReadContext, cursor: &Cursor, refill: Refill<'_>) -> PgQuery<'static> {
    let bounds = cursor.refill_bounds(refill.after);
    let query = statement::query(AssertSqlSafe(&*context.reads().refill))
        .bind(bounds.after)
        .bind(bounds.excluded)
        .bind(bigint(refill.max_events))
        .bind(bigint(refill.max_bytes))
        .bind(refill.through)
        .bind(signed_keys(refill.keys))
        .bind(MAX_SCANNED_ROWS);

    context.bind_filter(query)
}

/// Returns the ID at which a refill ended if its page was not full: after [`MAX_SCANNED_ROWS`] rows, or else at the end
/// of its range.
async fn last_scanned_id(
    context: &ReadContext,
    connection: &mut PgConnection,
    refill: Refill<'_>,
) -> Result<i64, sqlx::Error> {
    let offset_of_last_row = MAX_SCANNED_ROWS - 1;
    let last_row: Option<i64> = statement::query_scalar(AssertSqlSafe(&*context.sql.refill_end))
        .bind(refill.after)
        .bind(refill.through)
        .bind(offset_of_last_row)
        .fetch_optional(connection)
        .await?;

    Ok(last_row.unwrap_or(refill.through))
}
