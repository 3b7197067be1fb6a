//! One server on which a consumer's handlers run their transactions, with the connections to it.
//!
//! `HandlerPool` selects a host, and replaces it once it has been marked as failed. Its connections are either the
//! consumer's own, or those of a pool that the application has supplied.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use outbox_core::StoreError;
use sqlx::{AssertSqlSafe, ConnectOptions as _, FromRow, PgConnection, PgPool, PgTransaction};

use super::lock_monitor::LockMonitor;
use crate::db::connect::Connector;
use crate::db::error::store_error;
use crate::db::primary::{self, FailoverWatch, ServerId};
use crate::db::schema::filled;
use crate::db::{dedicated, session, statement};

/// The server on which a handler's transaction runs.
#[derive(Debug)]
pub struct HandlerHost {
    pub(super) pool: PgPool,
    locks: LockMonitor,
    pub(super) server: ServerId,
    /// Notices a failover. `None` for the application's pool, because the application decides where that connects.
    watch: Option<FailoverWatch>,
    /// The role's `statement_timeout` in milliseconds, if it has one.
    own_timeout: Option<i64>,
    /// Whether the role's `synchronous_commit` is `remote_apply`.
    applies_remotely: bool,
    is_pooled: bool,
    has_failed: AtomicBool,
}

impl HandlerHost {
    /// Uses one of the pool's connections to learn about its server, its role's settings and any pooler.
    pub(super) async fn open(pool: PgPool) -> Result<Self, StoreError> {
        let mut connection = pool.acquire().await.map_err(begin_failed)?;
        let server = primary::identify(&mut connection).await.map_err(begin_failed)?.id;

        let query = statement::query(include_str!("sql/handler_settings.sql"));
        let settings: RoleSettings = session::fetch_one(&mut connection, query).await.map_err(begin_failed)?;

        // Detecting a pooler takes a second connection.
        let is_pooled = match pool.connect_options().connect().await {
            Ok(other) => dedicated::share_backends(&mut connection, other).await.map_err(begin_failed)?,
            // The role may have no connection to spare. Assuming a pooler is safe, because it only disables named
            // statements and the reuse of open transactions.
            Err(_) => true,
        };

        Ok(Self {
            locks: LockMonitor::beside(&pool),
            pool,
            server,
            watch: None,
            own_timeout: settings.statement_timeout_ms,
            applies_remotely: settings.applies_remotely,
            is_pooled,
            has_failed: AtomicBool::new(false),
        })
    }

    /// Lets [`unless_replaced`](Self::unless_replaced) look for another primary through `connector`.
    pub(super) fn with_failover_watch(mut self, connector: &Arc<Connector>) -> Self {
        self.watch = Some(FailoverWatch::new(connector, self.server));
        self
    }

    /// Whether connections may go through a transaction pooler, where named prepared statements are unsafe.
    #[must_use]
    pub const fn is_pooled(&self) -> bool {
        self.is_pooled
    }

    /// Returns the monitor that detects lock waits of handlers' transactions on this server.
    #[must_use]
    pub const fn locks(&self) -> &LockMonitor {
        &self.locks
    }

    /// Makes the next transaction select a host again.
    pub fn report_outage(&self) {
        self.has_failed.store(true, Relaxed);
    }

    pub(super) fn has_failed(&self) -> bool {
        self.has_failed.load(Relaxed)
    }

    /// Runs a call on this server, and gives it up if another server becomes the primary.
    ///
    /// # Errors
    /// Fails in that case.
    pub async fn unless_replaced<T>(&self, call: impl Future<Output = T>) -> Result<T, StoreError> {
        let Some(watch) = &self.watch else { return Ok(call.await) };

        let result = watch.unless_replaced(call).await;
        if result.is_err() {
            self.report_outage();
        }
        result
    }

    /// Whether a connection may stay checked out after a handler, with a new transaction open for the next one. It may
    /// not if it belongs to the application's pool or to a pooler, because other clients need it.
    #[must_use]
    pub const fn may_keep_connections(&self) -> bool {
        let is_own_pool = self.watch.is_some();
        is_own_pool && !self.is_pooled
    }

    /// Begins a transaction. The server ends a statement, or the idle transaction, after `limit`.
    pub(super) async fn begin(&self, limit: Duration) -> sqlx::Result<PgTransaction<'static>> {
        self.pool.begin_with(AssertSqlSafe(self.begin_sql(limit))).await
    }

    /// Commits, and turns `tx` into a new transaction in the same round trip.
    ///
    /// # Errors
    /// Returns the database error. The commit may have succeeded.
    pub async fn commit_and_begin(&self, tx: &mut PgConnection, limit: Duration) -> Result<(), sqlx::Error> {
        let message = format!("COMMIT;\n{}", self.begin_sql(limit));
        sqlx::raw_sql(AssertSqlSafe(message)).execute(tx).await?;
        Ok(())
    }

    /// Returns `BEGIN` with the transaction's timeouts and a durable commit. Stricter settings of the role are kept.
    fn begin_sql(&self, limit: Duration) -> String {
        let limit_ms = i64::try_from(limit.as_millis()).unwrap_or(i64::MAX);
        let statement_ms = self.own_timeout.unwrap_or(limit_ms).min(limit_ms).to_string();
        let idle_ms = limit_ms.to_string();
        let durability = if self.applies_remotely { "remote_apply" } else { "on" };

        let values = [("{statement_ms}", &*statement_ms), ("{idle_ms}", &*idle_ms), ("{durability}", durability)];
        filled(include_str!("sql/handler_begin.sql"), &values)
    }
}

/// The row of `handler_settings.sql`.
#[derive(FromRow)]
struct RoleSettings {
    statement_timeout_ms: Option<i64>,
    applies_remotely: bool,
}

pub(super) fn begin_failed(error: sqlx::Error) -> StoreError {
    store_error("beginning a transaction", error)
}
