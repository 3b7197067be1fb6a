//! Settles acknowledged (`Confirmed`) events, and optionally copies them to the table `history`. That is correct even
//! if another relay has taken the events over, so ownership is not checked.
//!
//! A row that another session has locked must not hold up the others, so there are two ways to delete:
//!
//! 1. `delete_all` takes one round trip, and has a short `lock_timeout`.
//! 2. If that expires, `delete_skipping_locked` locks the rows with `SKIP LOCKED`, and deletes only those.
//!
//! One statement deletes and copies, so an event that `history` refuses stays in the outbox.
//!
//! Every relay copies if one does. A relay without a history finds that out from the statement that would delete the
//! events, so that it never acts on an outdated answer. It then sends the statement that copies them.
//!
//! With a `ServerFence`, settling fails if the server from which the events were read has since restarted or failed
//! over.

mod delete;

use std::sync::Arc;
use std::time::{Duration, Instant};

use outbox_core::{Confirmed, StoreError};
use sqlx::postgres::PgConnection;
use sqlx::{AssertSqlSafe, Executor as _};

pub(crate) use self::delete::History;
use self::delete::{DeleteSql, all_ids, retried_ids};
use crate::db::fence::ServerFence;
use crate::db::lock_wait::LockWait;
use crate::db::prepared::{self, Call, Settings};
use crate::db::schema::SchemaName;
use crate::db::session::{Begin, CallError, Sessions};
use crate::db::sqlstate;
use crate::store::locked::{RowsToLock, try_lock_rows};

/// The timeout for a call that changes a few thousand rows, including lock waits.
pub(crate) const DEADLINE: Duration = Duration::from_secs(15);

const OPERATION: &str = "deleting acknowledged events";

/// Settles the events of one schema.
#[derive(Debug)]
pub(crate) struct Settler {
    deadline: Duration,
    lock_wait: LockWait,
    begin_sql: Begin,
    try_lock_sql: Arc<str>,
    delete_sql: DeleteSql,
}

impl Settler {
    pub(crate) fn new(schema: &SchemaName, lock_wait: LockWait) -> Self {
        Self {
            deadline: DEADLINE,
            lock_wait,
            begin_sql: Begin::new(schema, lock_wait),
            try_lock_sql: schema.sql(include_str!("../sql/locked.sql")),
            delete_sql: DeleteSql::new(schema),
        }
    }

    /// Deletes the events. Returns the IDs of those that were skipped because other sessions have locked their rows.
    pub(crate) async fn settle(
        &self,
        sessions: &Sessions,
        events: &[Confirmed],
        history: History,
        fence: Option<&ServerFence>,
    ) -> Result<Vec<i64>, StoreError> {
        if events.is_empty() {
            return Ok(Vec::new());
        }

        let call = SettleCall { settler: self, sessions, events, history, fence, started: Instant::now() };
        sessions.within(OPERATION, self.deadline, call.run()).await.map_err(ServerFence::failed_check_as_restarted)
    }
}

/// One call of [`Settler::settle`].
struct SettleCall<'a> {
    settler: &'a Settler,
    sessions: &'a Sessions,
    events: &'a [Confirmed],
    history: History,
    fence: Option<&'a ServerFence>,
    started: Instant,
}

impl SettleCall<'_> {
    /// Returns the IDs of the skipped events.
    async fn run(&self) -> Result<Vec<i64>, CallError> {
        // If an earlier call has found a row locked, trying to delete all would wait for it again.
        if self.events.iter().any(|event| event.locked) {
            return self.delete_skipping_locked().await;
        }

        match self.delete_all().await {
            Ok(()) => Ok(Vec::new()),
            Err(CallError::Sql(error)) if sqlstate::LOCK_TIMEOUT.matches(&error) => self.delete_skipping_locked().await,
            Err(error) => Err(error),
        }
    }

    /// Deletes all events in one round trip, and waits only briefly for locks.
    async fn delete_all(&self) -> Result<(), CallError> {
        let mut session = self.sessions.open().await?;

        let settings = self.settings(self.settler.deadline, LockWait::Short);
        for history in [self.history, History::Kept] {
            let delete = self.settler.delete_sql.choose(self.events, history);
            let call = Call::new(delete.statement, &delete.arguments);
            let is_deleted = prepared::transaction(&mut session, settings, &[call]).await?.is_empty();
            if is_deleted {
                break;
            }
        }

        session.keep(); // returns the connection to the pool
        Ok(())
    }

    /// Deletes the events whose rows it can lock at once, and returns the IDs of the others.
    ///
    /// `SKIP LOCKED` skips only row locks. For a lock on the whole table, this waits as long as the store's other calls
    /// do, and then fails. Such a lock blocks all events, and must not be reported as individual locked rows.
    async fn delete_skipping_locked(&self) -> Result<Vec<i64>, CallError> {
        let mut session = self.sessions.open().await?;
        self.begin(session.connection()).await?;

        // The delete also removes the events' rows in `retries`, so it would wait for a lock on those too.
        let rows = RowsToLock { retries: retried_ids(self.events), events: all_ids(self.events) };
        let skipped = try_lock_rows(session.connection(), &self.settler.try_lock_sql, rows).await?;
        let deletable: Vec<Confirmed> =
            self.events.iter().filter(|event| !skipped.contains(&event.id)).copied().collect();

        self.delete_and_commit(session.connection(), &deletable).await?;

        session.keep();
        Ok(skipped.into_iter().collect())
    }

    /// Begins a transaction with the time that is left until the call's deadline, and checks the fence.
    async fn begin(&self, connection: &mut PgConnection) -> sqlx::Result<()> {
        let time_left = self.time_left();
        let begin_sql = self.settler.begin_sql.sql(time_left);

        // The statement that applies `Settings` is also the one that checks their fence. It sets the timeouts again
        // only as a side effect, to the same values.
        let fence_check_sql = self.settings(time_left, self.settler.lock_wait).unprepared_sql();
        execute_together(connection, &[&begin_sql, &fence_check_sql]).await
    }

    async fn delete_and_commit(&self, connection: &mut PgConnection, events: &[Confirmed]) -> sqlx::Result<()> {
        for history in [self.history, History::Kept] {
            let delete = self.settler.delete_sql.choose(events, history);
            let delete_sql = delete.statement.unprepared_sql(&delete.arguments);
            let is_deleted = connection.fetch_all(sqlx::raw_sql(AssertSqlSafe(delete_sql))).await?.is_empty();
            if is_deleted {
                break;
            }
        }

        execute_together(connection, &["COMMIT"]).await
    }

    fn time_left(&self) -> Duration {
        self.settler.deadline.saturating_sub(self.started.elapsed())
    }

    fn settings(&self, statement_timeout: Duration, lock_wait: LockWait) -> Settings<'_> {
        Settings { statement_timeout, lock_wait, array_len: self.events.len(), fence: self.fence }
    }
}

/// Runs several statements in one round trip.
async fn execute_together(connection: &mut PgConnection, statements: &[&str]) -> sqlx::Result<()> {
    connection.execute(sqlx::raw_sql(AssertSqlSafe(statements.join(";\n")))).await?;
    Ok(())
}

#[cfg(test)]
mod tests;
