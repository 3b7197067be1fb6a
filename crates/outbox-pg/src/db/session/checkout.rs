//! A connection that is checked out of the pool for one store call.

use std::time::Duration;

use sqlx::postgres::PgConnection;
use sqlx::{AssertSqlSafe, Executor as _};
use tokio::sync::SemaphorePermit;
use tokio::time::Instant;

use super::begin::Begin;
use super::error::CallError;
use super::pool::Pool;
use crate::db::allowance::{CallKind, CallPermits};
use crate::db::idle::{PooledConnection, Slot};
use crate::db::preparing::ModeSelector;

/// A connection that is checked out for one call. It returns to the pool only through `keep`, `commit` or `roll_back`.
/// If the session is dropped instead, the connection is closed.
///
/// Fields are dropped in order, so the connection closes before another call can use its permits.
#[derive(Debug)]
pub(crate) struct Session<'a> {
    pooled: PooledConnection,
    pool: &'a Pool,
    kind: CallKind,
    /// Counts the connection against the limit on open connections.
    _cache_slot: Slot,
    /// Counts it against the route's quota.
    _route_permit: SemaphorePermit<'a>,
    /// Counts it against the limits among many outboxes, if the pool has any.
    _limit_permits: Option<CallPermits<'a>>,
}

impl<'a> Session<'a> {
    /// Takes a connection from the pool, for a call that already has a permit of its route's quota.
    pub(super) async fn check_out(
        pool: &'a Pool,
        kind: CallKind,
        route_permit: SemaphorePermit<'a>,
    ) -> Result<Self, CallError> {
        let limit_permits = match &pool.limits {
            Some(limits) => Some(limits.acquire(kind).await),
            None => None,
        };
        pool.spawn_upkeep();

        let (pooled, cache_slot) = pool.connections.checkout(Some(&pool.schema)).await?;
        Ok(Self {
            pooled,
            pool,
            kind,
            _cache_slot: cache_slot,
            _route_permit: route_permit,
            _limit_permits: limit_permits,
        })
    }

    pub(crate) fn connection(&mut self) -> &mut PgConnection {
        &mut self.pooled.connection
    }

    /// Begins a transaction with `limit` as its `statement_timeout`.
    pub(crate) async fn begin(&mut self, begin: &Begin, limit: Duration) -> Result<(), CallError> {
        self.pooled.connection.execute(sqlx::raw_sql(AssertSqlSafe(begin.sql(limit)))).await?;
        Ok(())
    }

    /// Commits, and stays checked out for another transaction.
    pub(crate) async fn commit_and_continue(&mut self) -> Result<(), CallError> {
        self.pooled.connection.execute(sqlx::raw_sql("COMMIT")).await?;
        Ok(())
    }

    /// Commits and returns the connection to the pool.
    pub(crate) async fn commit(mut self) -> Result<(), CallError> {
        self.commit_and_continue().await?;
        self.keep();
        Ok(())
    }

    /// Rolls back and returns the connection to the pool.
    pub(crate) async fn roll_back(mut self) -> Result<(), CallError> {
        self.pooled.connection.execute(sqlx::raw_sql("ROLLBACK")).await?;
        self.keep();
        Ok(())
    }

    /// Ends a successful call, and has the pool keep the connection for reuse. No transaction may be open.
    pub(crate) fn keep(self) {
        // A successful call shows that the outbox's tables are no longer locked. A lease call does not touch the tables
        // that hold events, so it says nothing about their locks.
        if self.kind == CallKind::Ordinary
            && let Some(limits) = &self.pool.limits
        {
            limits.record_tables_unlocked();
        }

        self.pool.connections.keep(self.pooled);
    }

    /// Whether the connection was established by `moment`. If it still works, the server has not crashed since then,
    /// because a crash ends all sessions.
    pub(crate) fn is_older_than(&self, moment: Instant) -> bool {
        self.pooled.connected_at <= moment
    }

    /// Whether the statement with this name has been prepared on the connection.
    pub(crate) fn has_prepared(&self, name: &str) -> bool {
        self.pooled.prepared.contains(name)
    }

    pub(crate) fn record_prepared(&mut self, name: &str) {
        self.pooled.prepared.insert(name.to_owned());
    }

    /// Records the backend (server process) that answered a read. A direct connection always has the same one, so a
    /// change reveals a transaction pooler.
    pub(crate) fn record_backend(&mut self, pid: i32) {
        let previous = self.pooled.last_backend_pid.replace(pid);
        if previous.is_some_and(|previous| previous != pid) {
            self.mode_selector().record_pooler();
        }
    }

    /// Whether a backend has answered a read on this connection.
    pub(crate) fn knows_backend(&self) -> bool {
        self.pooled.last_backend_pid.is_some()
    }

    /// Returns the selector that decides whether calls on this database use prepared statements.
    pub(crate) fn mode_selector(&self) -> &ModeSelector {
        &self.pool.connections.mode_selector
    }
}
