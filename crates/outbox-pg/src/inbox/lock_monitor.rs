//! Ends a group's wait for a lock, from another connection.
//!
//! A group holds many locks, so it must give up before other groups deadlock with it. `lock_timeout` would do that with an
//! error that a handler can catch in a savepoint, and the handler would then commit another result than it does alone.

use std::time::Duration;

use sqlx::PgPool;
use sqlx::postgres::PgPoolOptions;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use crate::db::session;

const INTERVAL: Duration = Duration::from_millis(200);
const TIMEOUT: Duration = Duration::from_millis(600);

/// How long a check rules out a deadlock error, which a handler could catch too. The default `deadlock_timeout` is 1 s,
/// and a check ignores a wait's first 100 ms.
const VALIDITY: Duration = Duration::from_millis(850);

const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a group gives up.
#[doc(hidden)]
#[derive(Debug, thiserror::Error)]
pub enum LockWait {
    #[error("it waited for a lock")]
    Seen,
    #[error("cannot check whether it waits for a lock: {0}")]
    Unknown(String),
}

/// Has one connection, and only while a group is slow.
#[doc(hidden)]
#[derive(Debug)]
pub struct LockMonitor {
    own: PgPool,
    handlers: PgPool,
}

impl LockMonitor {
    /// Does not use the handlers' connections, which may all be waiting.
    pub(super) fn beside(handlers: &PgPool) -> Self {
        let options = (*handlers.connect_options()).clone();
        let own = PgPoolOptions::new().max_connections(1).idle_timeout(IDLE_TIMEOUT).connect_lazy_with(options);
        Self { own, handlers: handlers.clone() }
    }

    /// Returns once the server process waits for a lock, or that cannot be ruled out. Cancel safe.
    pub async fn until_blocked(&self, process: i32) -> LockWait {
        let mut checked = Instant::now();
        loop {
            let check = async {
                sleep(INTERVAL).await;
                (Instant::now(), self.ask(include_str!("sql/group_waiting.sql"), process).await)
            };
            let (asked, answer) = tokio::select! {
                // After this process has stalled, the handler may already have the error.
                biased;
                () = sleep_until(checked + VALIDITY) => return LockWait::Unknown(format!("no check for {VALIDITY:?}")),
                result = check => result,
            };
            match answer {
                Ok(false) => checked = asked,
                Ok(true) => return LockWait::Seen,
                Err(error) => return LockWait::Unknown(error),
            }
        }
    }

    /// Cancels the waiting statement, so that its transaction can roll back. Drop the handler first.
    pub async fn cancel(&self, process: i32) {
        if let Err(error) = self.ask(include_str!("sql/group_cancel.sql"), process).await {
            tracing::debug!(error, "failed to cancel a group's statement; it rolls back when that ends");
        }
    }

    /// The error is text, so that a refusal of this extra connection is not taken for an outage.
    async fn ask(&self, sql: &'static str, process: i32) -> Result<bool, String> {
        // The application may have given its pool a new password.
        self.own.set_connect_options((*self.handlers.connect_options()).clone());
        let pool = self.own.clone();
        let deadline = Instant::now() + TIMEOUT;
        // A connection that opens too slowly for this check still serves the next one.
        let call = tokio::spawn(timeout(IDLE_TIMEOUT, async move {
            let mut conn = pool.acquire().await?;
            // A late cancellation could hit the process's next transaction.
            if Instant::now() >= deadline {
                return Err(sqlx::Error::PoolTimedOut);
            }
            session::fetch_one(&mut conn, sqlx::query(sql).bind(process)).await
        }));
        match timeout_at(deadline, call).await {
            Ok(Ok(Ok(answer))) => answer.map(|(is_true,)| is_true).map_err(|error: sqlx::Error| error.to_string()),
            _ => Err(format!("one more connection did not respond within {TIMEOUT:?}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn group_gives_up_at_once_after_a_stall() {
        let monitor = LockMonitor::beside(&PgPool::connect_lazy("postgres://127.0.0.1:1/unused").unwrap());
        let mut blocked = pin!(monitor.until_blocked(1));
        assert!(blocked.as_mut().now_or_never().is_none());
        tokio::time::advance(Duration::from_millis(900)).await;
        assert!(matches!(blocked.now_or_never(), Some(LockWait::Unknown(_))));
    }
}
