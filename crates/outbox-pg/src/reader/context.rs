//! Where a route's reader gets its events, and the steps that its kinds of reads have in common.

use std::sync::Arc;

use outbox_core::{Buckets, Claimed};
use sqlx::postgres::{PgArguments, PgConnection, PgRow};
use sqlx::query::Query;
use sqlx::{AssertSqlSafe, Executor as _, Postgres};

use crate::db::session::{CallError, Sessions};
use crate::db::statement;
use crate::reader::matching::Matching;
use crate::reader::page::Page;
use crate::reader::rows;
use crate::reader::state::ReadState;
use crate::reader::statements::{ReadSql, Reads};
use crate::reader::watermark::Snapshot;

pub(super) type PgQuery<'q> = Query<'q, Postgres, PgArguments>;

/// The connections, statements and filter of one reader. No read changes them.
pub(super) struct ReadContext {
    pub(super) sessions: Arc<Sessions>,
    pub(super) sql: Arc<ReadSql>,
    /// The route's filter.
    pub(super) matching: Matching,
    /// The groups of aggregates that this relay owns.
    pub(super) buckets: Buckets,
    /// A larger payload is not fetched. Its event is returned with a defect, which makes it a dead letter.
    pub(super) max_payload: i64,
}

impl ReadContext {
    /// Whether the route's filter or the buckets exclude any rows.
    pub(super) fn is_filtered(&self) -> bool {
        self.matching.is_needed(self.buckets)
    }

    /// Returns the statements that suit this reader. Pass their queries through [`ReadContext::bind_filter`].
    pub(super) fn reads(&self) -> &Reads {
        if self.is_filtered() { &self.sql.filtered } else { &self.sql.unfiltered }
    }

    /// Binds the last parameters of one of the [`ReadContext::reads`]: the route's filter and the buckets, if it has
    /// them.
    pub(super) fn bind_filter<'q>(&self, query: PgQuery<'q>) -> PgQuery<'q> {
        if self.is_filtered() { self.matching.bind(query, self.buckets) } else { query }
    }

    /// Opens the transaction for a read, and returns its snapshot.
    pub(super) async fn begin(&self, connection: &mut PgConnection, state: &ReadState) -> Result<Snapshot, CallError> {
        let begin_row = connection.fetch_one(sqlx::raw_sql(AssertSqlSafe(&*self.sql.begin))).await?;
        self.finish_begin(connection, &begin_row, state).await
    }

    /// Extends the timeouts of a newly opened transaction if reads are slow, and returns its snapshot. Fails if the
    /// outbox has been reset.
    pub(super) async fn finish_begin(
        &self,
        connection: &mut PgConnection,
        begin_row: &PgRow,
        state: &ReadState,
    ) -> Result<Snapshot, CallError> {
        let snapshot = rows::transaction_snapshot(begin_row)?;
        state.epoch.verify_files(begin_row)?;

        if state.read_limit.is_reduced() {
            let milliseconds = state.read_limit.timeout().as_millis().to_string();
            connection.execute(statement::query(AssertSqlSafe(&*self.sql.set_timeout)).bind(milliseconds)).await?;
        }

        Ok(snapshot)
    }

    /// Runs a read statement. If its first event alone exceeds the byte limit, fetches that event separately.
    pub(super) async fn fetch_at_least_one(
        &self,
        connection: &mut PgConnection,
        query: PgQuery<'_>,
        max_events: usize,
    ) -> Result<Page, sqlx::Error> {
        Page::fetch_at_least_one(query, max_events, connection, &self.sql.large_event, self.max_payload).await
    }
}

/// Converts a limit to PostgreSQL's `bigint`, saturating.
pub(super) fn bigint(limit: usize) -> i64 {
    i64::try_from(limit).unwrap_or(i64::MAX)
}

/// Converts ordering keys, the hashes of aggregates, to PostgreSQL's signed `bigint`.
pub(super) fn signed_keys(keys: &[u64]) -> Vec<i64> {
    keys.iter().map(|key| key.cast_signed()).collect()
}

pub(super) fn row_ids(events: &[Claimed]) -> Vec<i64> {
    events.iter().map(|claimed| claimed.envelope.id).collect()
}
