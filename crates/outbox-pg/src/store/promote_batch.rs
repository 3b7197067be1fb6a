//! The statements that promote one batch of due events.
//!
//! Each transaction is sent as one simple-query message, which the server completes without waiting for the client. A
//! relay that freezes or crashes therefore cannot keep locks that block other relays. Such a message has no parameters,
//! so its values are filled into the text.

use std::slice;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use outbox_core::{EventId, StoreError, StoreErrorKind};
use sqlx::postgres::PgRow;
use sqlx::{AssertSqlSafe, Executor as _, FromRow, Row as _};
use tokio::time::Instant;

use crate::db::error::{is_in_function, server_error};
use crate::db::lock_wait::LockWait;
use crate::db::prepared::{self, Call, Prepared, Settings};
use crate::db::schema::{SchemaName, filled};
use crate::db::session::{CallError, Session, Sessions};
use crate::db::sqlstate;
use crate::store::promote_unseen::{Seen, Unseen};

/// The statement timeout of the check for due events.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// A promotion call starts no new batch once it has run for this long.
pub(super) const TIME_BUDGET: Duration = Duration::from_secs(5);

/// The statement timeout that `promote.sql` sets for a batch.
const BATCH_TIMEOUT: Duration = Duration::from_secs(15);

/// The client-side timeout of a promotion call, which covers the check for due events and then all of its batches.
pub(super) const CALL_TIMEOUT: Duration = CHECK_TIMEOUT.saturating_add(TIME_BUDGET).saturating_add(BATCH_TIMEOUT);

/// The maximum number of events in a batch. A full batch normally takes tens of milliseconds. Batches shrink after a
/// timeout, which a slow user-defined trigger can cause.
const MAX_BATCH: u32 = 1_000;

/// The batch size grows only after a batch that took less than this.
const FAST_BATCH: Duration = Duration::from_secs(1);

/// Promotes batches of events, and adapts their size to how long they take.
#[derive(Debug)]
pub(super) struct BatchPromoter {
    any_due: Prepared,
    page_count: Prepared,
    lock_wait: LockWait,
    promote_template: Arc<str>,
    next_event_template: Arc<str>,
    max_size: AtomicU32,
}

impl BatchPromoter {
    pub(super) fn new(schema: &SchemaName, lock_wait: LockWait) -> Self {
        Self {
            any_due: Prepared::in_schema(schema, include_str!("sql/promote_due.sql")),
            page_count: Prepared::in_schema(schema, include_str!("sql/promote_pages.sql")),
            lock_wait,
            promote_template: lock_wait.fill(&schema.sql(include_str!("sql/promote.sql"))),
            next_event_template: schema.sql(include_str!("sql/promote_place.sql")),
            max_size: AtomicU32::new(MAX_BATCH),
        }
    }

    /// Returns the most events that the next batch should have.
    pub(super) fn max_size(&self) -> u32 {
        self.max_size.load(Ordering::Relaxed)
    }

    /// Looks for a due event from `start` on.
    pub(super) async fn check_from(&self, sessions: &Sessions, start: &Position) -> Result<Check, CallError> {
        let rows = self.read(sessions, &[Call::new(&self.any_due, slice::from_ref(&start.due_at_sql))]).await?;

        let [check] = &rows[..] else { return Err(sqlx::Error::RowNotFound.into()) };
        Ok(Check::decode(check)?)
    }

    /// Looks for a due event from the beginning. Also returns how many of the table's pages that has accessed, which
    /// measures dead rows whatever the network's latency and the server's load.
    pub(super) async fn check_all(&self, sessions: &Sessions) -> Result<(Check, u32), CallError> {
        let beginning = [Position::beginning().due_at_sql];
        let page_count = Call::without_arguments(&self.page_count);
        let rows = self.read(sessions, &[page_count, Call::new(&self.any_due, &beginning), page_count]).await?;

        let [before, check, after] = &rows[..] else { return Err(sqlx::Error::RowNotFound.into()) };
        let pages = after.try_get::<i64, _>("pages")? - before.try_get::<i64, _>("pages")?;
        Ok((Check::decode(check)?, u32::try_from(pages).unwrap_or(0)))
    }

    async fn read(&self, sessions: &Sessions, calls: &[Call<'_>]) -> Result<Vec<PgRow>, CallError> {
        let mut session = sessions.open().await?;
        let rows = prepared::transaction(&mut session, Settings::new(CHECK_TIMEOUT, self.lock_wait), calls).await?;
        session.keep();
        Ok(rows)
    }

    /// Promotes up to `batch_size` due events after `position`, and adapts [`BatchPromoter::max_size`] to the duration.
    /// If one of the `unseen` events is due before `position`, the batch starts there instead.
    ///
    /// A timeout can come from one event's slow trigger or from a wait for a lock, and the two look the same. It is
    /// therefore no reason to skip an event. It only makes the next batch smaller.
    pub(super) async fn promote_after(
        &self,
        sessions: &Sessions,
        position: &Position,
        unseen: &Unseen,
        batch_size: u32,
    ) -> Result<Batch, CallError> {
        let session = sessions.open().await?;
        let started = Instant::now();
        let result = run_transaction(session, &self.promote_sql(position, unseen, batch_size)).await;

        match &result {
            Ok(_) => self.adapt_max_size(batch_size, Timing::Took(started.elapsed())),
            Err(CallError::Sql(error)) if sqlstate::QUERY_CANCELED.matches(error) => {
                self.adapt_max_size(batch_size, Timing::TimedOut);
            }
            Err(_) => {}
        }

        let row = result?;
        Ok(Batch::from_row(&row)?)
    }

    fn adapt_max_size(&self, batch_size: u32, timing: Timing) {
        self.max_size.store(next_max_size(self.max_size(), batch_size, timing), Ordering::Relaxed);
    }

    /// Renders the transaction that promotes up to `batch_size` due events after `position`.
    fn promote_sql(&self, position: &Position, unseen: &Unseen, batch_size: u32) -> String {
        let batch_size = batch_size.to_string();
        filled(&unseen.fill(&position.fill(&self.promote_template)), &[("{most}", batch_size.as_str())])
    }

    /// Returns the event with which a batch after `position` starts, if there is one.
    pub(super) async fn next_event(
        &self,
        sessions: &Sessions,
        position: &Position,
    ) -> Result<Option<DueEvent>, CallError> {
        let query = position.fill(&self.next_event_template);

        let mut session = sessions.open().await?;
        let rows = session.connection().fetch_all(sqlx::raw_sql(AssertSqlSafe(query))).await?;
        session.keep();

        let Some(row) = rows.first() else { return Ok(None) };
        Ok(Some(DueEvent::decode(row)?))
    }
}

/// The row of `promote_place.sql`.
pub(super) struct DueEvent {
    pub(super) position: Position,
    pub(super) event_id: EventId,
    pub(super) aggregate_type: String,
    pub(super) aggregate_id: String,
}

impl DueEvent {
    fn decode(row: &PgRow) -> Result<Self, sqlx::Error> {
        Ok(Self {
            position: Position::new(row.try_get("due_at_text")?, Some(row.try_get("id")?)),
            event_id: row.try_get("event_id")?,
            aggregate_type: String::from_utf8_lossy(&row.try_get::<Vec<u8>, _>("aggregate_type_bytes")?).into_owned(),
            aggregate_id: String::from_utf8_lossy(&row.try_get::<Vec<u8>, _>("aggregate_id_bytes")?).into_owned(),
        })
    }
}

/// The row of `promote_due.sql`.
pub(super) struct Check {
    pub(super) is_any_due: bool,
    pub(super) none_before: Position,
}

impl Check {
    fn decode(row: &PgRow) -> Result<Self, sqlx::Error> {
        Ok(Self { is_any_due: row.try_get("is_any_due")?, none_before: Position::before(row.try_get("none_before")?) })
    }
}

/// The row of `promote.sql`.
#[derive(FromRow)]
pub(super) struct Batch {
    /// The number of events promoted.
    #[sqlx(try_from = "i64")]
    pub(super) events: u64,
    /// The due time at which the next batch starts, or `None` if this one had room for more.
    pub(super) last_due_at: Option<String>,
    /// Whether the batch has passed over a locked event, whose aggregate then waits.
    pub(super) has_passed: bool,
    /// Whether an unseen event has moved the start to over a minute ago, where a partial scan may not look.
    pub(super) is_long_overdue: bool,
    #[sqlx(flatten)]
    pub(super) seen: Seen,
}

/// A position among the scheduled events, which are ordered by due time and then by row ID. A batch starts after it.
/// After the position of an event, it leaves out every aggregate that still has an event up to there.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Position {
    /// The due time, as an SQL expression.
    due_at_sql: String,
    /// The row ID of the event at this position, or `None` for the position before all events with that due time.
    id: Option<i64>,
}

impl Position {
    /// `due_at` becomes part of a statement without escaping, so it must be a timestamp that the server formatted.
    fn new(due_at: &str, id: Option<i64>) -> Self {
        Self { due_at_sql: format!("timestamptz '{due_at}'"), id }
    }

    /// The position before all scheduled events.
    pub(super) fn beginning() -> Self {
        Self::before("-infinity")
    }

    /// The position before all events with this due time, which the server has formatted.
    pub(super) fn before(due_at: &str) -> Self {
        Self::new(due_at, None)
    }

    /// Whether the position is that of an event.
    pub(super) fn is_event(&self) -> bool {
        self.id.is_some()
    }

    /// Fills the position into a statement, as the due time `{from}` and the row ID `{after}`.
    fn fill(&self, template: &str) -> String {
        // Row IDs start at 1, so 0 is before all of them.
        let id = self.id.unwrap_or(0).to_string();
        filled(template, &[("{from}", self.due_at_sql.as_str()), ("{after}", id.as_str())])
    }
}

/// Whether one event may have made its whole batch fail. If so, the caller finds that event and skips it.
pub(super) fn may_be_caused_by_one_event(error: &StoreError) -> bool {
    match error.kind() {
        // An invalid value, a constraint violation, or an error that a user-defined function has raised.
        StoreErrorKind::Failed => server_error(error).is_some(),
        // A missing table or privilege. It can depend on the event only inside a user-defined function.
        StoreErrorKind::Unprepared => is_in_function(error),
        _ => false,
    }
}

/// How long a batch ran.
#[derive(Debug, Clone, Copy)]
enum Timing {
    Took(Duration),
    TimedOut,
}

/// Returns the maximum size after a batch of up to `batch_size` events. It grows only after a fast batch that was
/// allowed the full size.
fn next_max_size(max_size: u32, batch_size: u32, timing: Timing) -> u32 {
    const SHRINK_FACTOR: u32 = 10;
    const GROWTH_FACTOR: u32 = 2;

    let Timing::Took(took) = timing else { return (batch_size / SHRINK_FACTOR).max(1) };

    let was_fast = took < FAST_BATCH;
    let was_full_size = batch_size >= max_size;
    if was_fast && was_full_size { max_size.saturating_mul(GROWTH_FACTOR).min(MAX_BATCH) } else { max_size }
}

/// Runs a whole transaction as one simple-query message and returns its single row after the commit.
async fn run_transaction(mut session: Session<'_>, message: &str) -> Result<PgRow, CallError> {
    // `fetch_all` waits for the result of the COMMIT, which follows the row.
    match session.connection().fetch_all(sqlx::raw_sql(AssertSqlSafe(message))).await {
        Ok(rows) => {
            session.keep();
            Ok(rows.into_iter().next().ok_or(sqlx::Error::RowNotFound)?)
        }
        Err(error @ sqlx::Error::Database(_)) => {
            // Roll back and wait for the response, so that the batch's advisory lock is released before the next batch.
            // PostgreSQL reports an error before it releases the locks, and a batch that finds that lock taken
            // concludes that nothing is due. If the rollback fails, the connection is dropped instead.
            let _ = session.roll_back().await;
            Err(error.into())
        }
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_size_shrinks_after_a_timeout_and_grows_after_a_fast_batch() {
        let (quick, slow) = (Timing::Took(Duration::from_millis(20)), Timing::Took(2 * FAST_BATCH));
        let cases = [
            (1_000, 1_000, Timing::TimedOut, 100),
            (100, 100, slow, 100),
            (100, 100, quick, 200),
            (100, 1, quick, 100),
            (800, 800, quick, MAX_BATCH),
            (1, 1, Timing::TimedOut, 1),
        ];
        for (limit, tried, took, next) in cases {
            assert_eq!(next_max_size(limit, tried, took), next, "{tried} of {limit}: {took:?}");
        }
    }
}
