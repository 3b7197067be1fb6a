//! Notices, from another connection, that a group waits for a lock, and ends the group's transaction.
//!
//! A group holds many locks, so it can deadlock with another group where a single call would not. A group therefore
//! rolls back as soon as it waits, and is retried.
//!
//! The handlers must not notice any of this. `lock_timeout` or a deadlock would raise an error that a handler can catch
//! in a savepoint, and the handler would then commit another result than it does alone. The monitor instead checks
//! `pg_locks` periodically, and the group gives up before the server's deadlock detection runs. If the checks fall
//! behind, the group gives up too.

use std::time::Duration;

use sqlx::postgres::{PgArguments, PgPoolOptions};
use sqlx::query::Query;
use sqlx::{PgPool, Postgres};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::db::pem::without_quoted_input;
use crate::db::{session, statement};

/// The pause between checks.
const INTERVAL: Duration = Duration::from_millis(200);

/// The timeout for one check, or one termination.
const TIMEOUT: Duration = Duration::from_millis(600);

/// For how long after the start of a check that found no wait the group cannot get a deadlock error.
///
/// A check overlooks a wait that is less than 100 ms old. The server detects a deadlock after `deadlock_timeout`, by
/// default 1 s into the wait. That leaves 900 ms, less a margin.
const VALIDITY: Duration = Duration::from_millis(850);

/// How long the monitor's connection is kept while idle, and how long it may take to open and respond.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// Watches groups for lock waits. It has one connection, and only while a group is slow.
#[derive(Debug, Clone)]
pub struct LockMonitor {
    /// The monitor's connection.
    own: PgPool,
    /// The handlers' pool, from which only the connection options are taken.
    handlers: PgPool,
}

impl LockMonitor {
    /// Creates a monitor with a connection of its own, because the handlers' connections may all be waiting.
    pub(super) fn beside(handlers: &PgPool) -> Self {
        let options = (*handlers.connect_options()).clone();
        let own = PgPoolOptions::new().max_connections(1).idle_timeout(IDLE_TIMEOUT).connect_lazy_with(options);
        Self { own, handlers: handlers.clone() }
    }

    /// Returns once the transaction waits for a lock, or that cannot be ruled out. Cancel safe.
    pub async fn until_blocked(&self, transaction: &GroupTransaction) -> LockWait {
        // The checks run in their own task, so that they continue while a handler blocks the caller's task. Dropping
        // the `JoinSet` aborts them.
        let (check_sender, last_check) = watch::channel(Instant::now());
        let mut checks = JoinSet::new();
        checks.spawn(self.clone().check_until_blocked(transaction.backend_pid, check_sender));

        loop {
            // If the last check has expired, for example because this process has stalled, the handler may already
            // have received a deadlock error.
            let valid_until = *last_check.borrow() + VALIDITY;
            if Instant::now() >= valid_until {
                return check_expired();
            }

            match timeout_at(valid_until, checks.join_next()).await {
                Ok(Some(Ok(wait))) => return wait,
                // The task has panicked or been aborted.
                Ok(_) => return check_expired(),
                // A newer check may have extended the deadline.
                Err(_elapsed) => {}
            }
        }
    }

    /// Checks the backend periodically, and sends `last_check` the start of each check that found no wait.
    async fn check_until_blocked(self, backend_pid: i32, last_check: watch::Sender<Instant>) -> LockWait {
        loop {
            sleep(INTERVAL).await;
            let started = Instant::now();
            let is_waiting = statement::query(include_str!("sql/group_waiting.sql")).bind(backend_pid);
            match self.ask(is_waiting).await {
                Ok(false) => {}
                Ok(true) => return LockWait::Seen,
                Err(error) => return LockWait::Unknown(error),
            }

            // If the previous check has expired meanwhile, a deadlock may have come and gone between the two.
            if last_check.borrow().elapsed() >= VALIDITY {
                return check_expired();
            }
            last_check.send_replace(started);
        }
    }

    /// Terminates the session of the transaction, unless the transaction has ended already. Drop the handler's future
    /// first.
    ///
    /// Cancelling the statement would save the connection. But a cancellation that arrived late would fail a statement
    /// of the next transaction, with an error that its handler can catch.
    pub async fn terminate(&self, transaction: &GroupTransaction) {
        let query = statement::query(include_str!("sql/group_terminate.sql"))
            .bind(transaction.backend_pid)
            .bind(transaction.id.clone());
        if let Err(error) = self.ask(query).await {
            tracing::debug!(error, "failed to end a group's session; it rolls back when its statement ends");
        }
    }

    /// Runs a query that returns a boolean. The error is only text, so that the consumer does not treat a refusal of
    /// this extra connection as a database outage.
    async fn ask(&self, query: Query<'static, Postgres, PgArguments>) -> Result<bool, String> {
        // The application may have given its pool a new password.
        self.own.set_connect_options((*self.handlers.connect_options()).clone());

        // The query has its own task, so that a connection that opens too slowly for this check serves the next one.
        let task = tokio::spawn(timeout(IDLE_TIMEOUT, fetch_answer(self.own.clone(), query)));

        // The outer errors are this timeout, a failure of the task, and the task's own timeout.
        let Ok(Ok(Ok(answer))) = timeout(TIMEOUT, task).await else {
            return Err(format!("one more connection did not respond within {TIMEOUT:?}"));
        };
        answer.map_err(|error| error.to_string())
    }
}

/// Why a group gives up.
#[derive(Debug, thiserror::Error)]
pub enum LockWait {
    /// The transaction was seen waiting for a lock.
    #[error("it waited for a lock")]
    Seen,
    /// The check failed, with this error.
    #[error("cannot check whether it waits for a lock: {0}")]
    Unknown(String),
}

/// A group's transaction on its server.
#[derive(Debug)]
pub struct GroupTransaction {
    /// Identifies the server process that runs it.
    pub(super) backend_pid: i32,
    /// The transaction ID.
    pub(super) id: String,
}

async fn fetch_answer(pool: PgPool, query: Query<'static, Postgres, PgArguments>) -> sqlx::Result<bool> {
    let mut conn = pool.acquire().await.map_err(without_quoted_input)?;
    let (answer,) = session::fetch_one(&mut conn, query).await?;
    Ok(answer)
}

fn check_expired() -> LockWait {
    LockWait::Unknown(format!("no check for {VALIDITY:?}"))
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn group_gives_up_at_once_after_a_stall() {
        let monitor = LockMonitor::beside(&PgPool::connect_lazy("postgres://127.0.0.1:1/unused").unwrap());
        let transaction = GroupTransaction { backend_pid: 1, id: "1".to_owned() };
        let mut blocked = pin!(monitor.until_blocked(&transaction));
        assert!(blocked.as_mut().now_or_never().is_none());
        tokio::time::advance(Duration::from_millis(900)).await;
        assert!(matches!(blocked.now_or_never(), Some(LockWait::Unknown(_))));
    }
}

#[cfg(test)]
mod on_postgres {
    use std::pin::pin;

    use futures_util::FutureExt as _;
    use outbox_fixtures::wait::until;
    use outbox_testkit::services::postgres::require_database;
    use sqlx::{Connection as _, Executor as _, PgConnection};

    use super::*;
    use crate::inbox::Inbox;
    use crate::inbox::queue::LocalQueue;
    use crate::{PgConfig, SchemaName};

    fn monitor(config: &PgConfig) -> LockMonitor {
        LockMonitor::beside(&PgPool::connect_lazy_with(config.connect_options().unwrap()))
    }

    async fn begin_group(connection: &mut PgConnection) -> GroupTransaction {
        connection.execute("BEGIN").await.unwrap();
        let queue = LocalQueue::new(&Inbox::default(), "test", SchemaName::default());
        queue.begin_group(connection, false).await.unwrap().unwrap()
    }

    #[tokio::test]
    async fn termination_closes_the_connection_and_a_late_one_spares_the_next_transaction() {
        let database = require_database("group_termination");
        let config = PgConfig::new(&database.url);
        let monitor = monitor(&config);
        let mut connection = config.connect().await.unwrap();

        let earlier = begin_group(&mut connection).await;
        connection.execute("ROLLBACK").await.unwrap();
        let current = begin_group(&mut connection).await;
        monitor.terminate(&earlier).await;
        connection.execute("SELECT").await.unwrap();

        until("the session has ended", async || {
            monitor.terminate(&current).await;
            connection.ping().await.is_err()
        })
        .await;
    }

    /// A slow machine can still leave a long pause between checks, so this repeats until there is none.
    #[tokio::test(flavor = "multi_thread")]
    async fn checks_continue_while_a_handler_blocks_its_thread() {
        let database = require_database("group_blocking");
        let config = PgConfig::new(&database.url);
        let monitor = monitor(&config);
        let mut connection = config.connect().await.unwrap();
        let transaction = begin_group(&mut connection).await;

        until("the checks have left no gap", async || {
            let mut blocked = pin!(monitor.until_blocked(&transaction));
            let first = blocked.as_mut().now_or_never();
            // tidy: the thread must be blocked for longer than a check is valid
            std::thread::sleep(VALIDITY + INTERVAL);
            first.is_none() && blocked.now_or_never().is_none()
        })
        .await;
    }
}
