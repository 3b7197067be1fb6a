//! Makes a sampled read, which fetches the next page of new events, including late commits.
//!
//! It observes three things, and only this order is safe (see the header of `reader`):
//!
//! 1. The ID sequence's value.
//! 2. The lock holders, which complete the sample.
//! 3. The events, in a snapshot that is taken afterwards.

use outbox_core::{ReadBatch, StoreError};
use sqlx::AssertSqlSafe;
use sqlx::postgres::PgConnection;
use tokio::time::Instant;

use crate::db::session::{CallError, Session};
use crate::db::statement;
use crate::reader::context::{PgQuery, ReadContext, bigint, row_ids, signed_keys};
use crate::reader::cursor::{Bounds, ReadEnd};
use crate::reader::limits::BASE_TIMEOUT;
use crate::reader::page::{Page, PageEnd};
use crate::reader::planner::{RowSelection, SampledOutcome, SampledPlan};
use crate::reader::rows::{self, PassedOver};
use crate::reader::sizing::Sizing;
use crate::reader::state::ReadState;
use crate::reader::watermark::Snapshot;

/// Makes a sampled read, and advances the cursor if it succeeds.
///
/// Cancel safe: the cursor moves only after the last `.await`.
pub(super) async fn read(
    context: &ReadContext,
    state: &mut ReadState,
    plan: SampledPlan<'_>,
) -> Result<ReadBatch, StoreError> {
    let started = Instant::now();
    let timeout = state.read_limit.timeout();
    let result = context.sessions.within("reading events", timeout, fetch(context, state, plan)).await;

    match &result {
        Ok(fetched) => {
            let outcome = SampledOutcome {
                end: fetched.end,
                events: fetched.page.events.len(),
                has_skipped_unwanted: !fetched.passed_over.is_empty(),
                elapsed: started.elapsed(),
            };
            state.planner.record_sampled_success(plan, outcome);
        }
        Err(_) => state.planner.record_sampled_failure(),
    }
    state.read_limit.record_result(&result, started.elapsed());
    let Fetched { snapshot, page, end, passed_over } = result?;

    state.record_highest_id(&page.events);
    let late = state.cursor.advance_after_sampled_read(&snapshot, &row_ids(&page.events), end);

    Ok(ReadBatch {
        events: page.events,
        complete: matches!(end, ReadEnd::EndOfLookBack | ReadEnd::EndOfTable),
        late,
        covered_through: state.cursor.position(),
        passed_over: passed_over.into_iter().map(|row| (row.key, row.highest_id)).collect(),
    })
}

/// The result of a read that has not yet been applied to the cursor.
struct Fetched {
    snapshot: Snapshot,
    page: Page,
    end: ReadEnd,
    passed_over: Vec<PassedOver>,
}

/// Makes the database calls.
async fn fetch(context: &ReadContext, state: &mut ReadState, plan: SampledPlan<'_>) -> Result<Fetched, CallError> {
    let mut session = context.sessions.open().await?;

    // Taking the sample and opening the snapshot transfer little data, so they keep the base timeout even when slow
    // reads have extended the overall one.
    let snapshot =
        context.sessions.within("reading events", BASE_TIMEOUT, sample_and_begin(context, state, &mut session)).await?;
    state.read_limit.record_response();

    let bounds = state.cursor.sampled_bounds(&snapshot, plan.max_ids);
    let scan = Scan { context, bounds: &bounds, plan };
    let page = scan.fetch_page(session.connection(), &mut state.sizing).await?;
    let end = match page.end {
        PageEnd::Full => ReadEnd::PageLimit,
        PageEnd::NoMoreRows => bounds.end_if_exhausted(),
    };

    let passed_over = scan.fetch_passed_over(session.connection(), &page).await?;
    session.commit().await?;
    Ok(Fetched { snapshot, page, end, passed_over })
}

/// Takes a sample and gives it to the cursor. The same round trip then opens the transaction for the read.
async fn sample_and_begin(
    context: &ReadContext,
    state: &mut ReadState,
    session: &mut Session<'_>,
) -> Result<Snapshot, CallError> {
    let crash_check = state.epoch.crash_check_for(session);
    let sent_at = Instant::now();
    let rows = context.sql.prepared.sample_and_begin(session, crash_check, &context.sql.begin).await?;
    let [sample_row, begin_row] = rows.as_slice() else { return Err(sqlx::Error::RowNotFound.into()) };

    // This fails if the server has restarted or the outbox was reset, which makes the cursor invalid.
    let server = state.epoch.verify_and_record(&context.sql.schema, sample_row, sent_at)?;

    let writers = rows::lock_holders(sample_row)?;
    let now = Instant::now();
    state.planner.record_sample(now);
    state.cursor.add_sample(server.sequence, writers, now);

    context.finish_begin(session.connection(), begin_row, state).await
}

/// The statements that run in the read's snapshot.
struct Scan<'a> {
    context: &'a ReadContext,
    bounds: &'a Bounds,
    plan: SampledPlan<'a>,
}

impl Scan<'_> {
    /// Fetches the events within the bounds, and updates `sizing` for the next read.
    ///
    /// Two statements keep a page within the byte limit. The cheaper one gives every row an equal part of it, and
    /// truncates the page at a larger row. The read then falls back to the one that adds up the actual sizes.
    async fn fetch_page(&self, connection: &mut PgConnection, sizing: &mut Sizing) -> Result<Page, sqlx::Error> {
        if *sizing == Sizing::EqualParts {
            let page = Page::fetch(self.query(Sizing::EqualParts), self.plan.max_events, connection).await?;
            if !page.is_truncated() {
                return Ok(page);
            }
            *sizing = Sizing::RunningTotal;
        }

        let page =
            self.context.fetch_at_least_one(connection, self.query(Sizing::RunningTotal), self.plan.max_events).await?;
        *sizing = Sizing::after_running_total(&page, self.plan.max_row_bytes());
        Ok(page)
    }

    fn query(&self, sizing: Sizing) -> PgQuery<'_> {
        let statements = match self.plan.rows {
            RowSelection::All => &self.context.sql.unfiltered,
            RowSelection::Own | RowSelection::OwnExceptUnwanted => &self.context.sql.filtered,
        };
        let (sql, byte_limit) = match sizing {
            Sizing::EqualParts => (&statements.forward, self.plan.max_row_bytes()),
            Sizing::RunningTotal => (&statements.forward_sized, self.plan.max_bytes),
        };

        let query = statement::query(AssertSqlSafe(&**sql))
            .bind(self.bounds.after)
            .bind(&self.bounds.excluded)
            .bind(bigint(self.plan.max_events))
            .bind(bigint(byte_limit))
            .bind(self.bounds.through);

        match self.plan.rows {
            RowSelection::All => query,
            RowSelection::Own | RowSelection::OwnExceptUnwanted => {
                // Both use the same statement. With `Own`, there are no unwanted keys.
                let unwanted = self.plan.unwanted;
                let query = self.context.matching.bind(query, self.context.buckets);
                query.bind(unwanted.above).bind(signed_keys(&unwanted.keys))
            }
        }
    }

    /// Returns the highest skipped ID of each unwanted aggregate. The relay later loads the aggregate's events up to
    /// that ID, so this must run in the snapshot of the read.
    async fn fetch_passed_over(
        &self,
        connection: &mut PgConnection,
        page: &Page,
    ) -> Result<Vec<PassedOver>, sqlx::Error> {
        if self.plan.rows != RowSelection::OwnExceptUnwanted {
            return Ok(Vec::new());
        }

        // The relay allows a read to skip events only above the ID `unwanted.above`.
        let unwanted = self.plan.unwanted;
        let after = self.bounds.after.max(unwanted.above);
        let through = page.stopped_at().unwrap_or(self.bounds.through);

        statement::query_as(AssertSqlSafe(&*self.context.sql.passed_over))
            .bind(after)
            .bind(through)
            .bind(signed_keys(&unwanted.keys))
            .fetch_all(connection)
            .await
    }
}
