//! Closes a listening connection at the moment when it is dropped.
//!
//! A dropped `PgListener` spawns a task, which keeps the connection until the server has answered `UNLISTEN`. A session
//! is mostly dropped because its server is slow, so it would outlive its place in the connection budget.

use std::ops::{Deref, DerefMut};

use sqlx::postgres::PgListener;
use tokio::runtime;

/// A `PgListener` whose socket is closed when `drop` returns.
#[derive(Debug)]
pub(super) struct ClosedOnDrop(Option<PgListener>);

impl ClosedOnDrop {
    pub(super) const fn new(listener: PgListener) -> Self {
        Self(Some(listener))
    }
}

impl Deref for ClosedOnDrop {
    type Target = PgListener;

    fn deref(&self) -> &PgListener {
        // Only `drop` empties the option.
        self.0.as_ref().expect("the listener is present")
    }
}

impl DerefMut for ClosedOnDrop {
    fn deref_mut(&mut self) -> &mut PgListener {
        // Only `drop` empties the option.
        self.0.as_mut().expect("the listener is present")
    }
}

impl Drop for ClosedOnDrop {
    fn drop(&mut self) {
        // sqlx has no other way to get at the connection. It spawns on the current runtime, and one that has shut down
        // drops each new task at once. This one has no threads and no drivers, so it is cheap.
        let Ok(stopped) = runtime::Builder::new_current_thread().build() else { return };
        let handle = stopped.handle().clone();
        stopped.shutdown_background();

        let _current = handle.enter();
        self.0 = None;
    }
}

#[cfg(test)]
mod on_postgres {
    use outbox_fixtures::wait::until;
    use outbox_testkit::services::postgres::require_database;
    use sqlx::Executor as _;

    use super::*;
    use crate::PgConfig;
    use crate::db::dedicated;

    #[tokio::test]
    async fn connection_closes_although_the_server_does_not_answer() {
        let database = require_database("closed_on_drop");
        let config = PgConfig::new(&database.url);
        let mut other = config.connect().await.unwrap();
        let mut session = ClosedOnDrop::new(dedicated::connect(config.connect_options().unwrap()).await.unwrap());
        other.execute("SELECT pg_advisory_lock(1)").await.unwrap();
        session.execute("SET client_connection_check_interval = 10; SELECT pg_advisory_lock(2)").await.unwrap();

        let is_waiting = "SELECT FROM pg_locks WHERE locktype = 'advisory' AND NOT granted \
                          AND database = (SELECT oid FROM pg_database WHERE datname = current_database())";
        tokio::select! {
            answer = session.execute("SELECT pg_advisory_lock(1)") => panic!("{answer:?}"),
            () = until("the session waits", async || other.fetch_optional(is_waiting).await.unwrap().is_some()) => {}
        }
        drop(session);

        let take_lock = "SELECT WHERE pg_try_advisory_lock(2)";
        until("the session has ended", async || other.fetch_optional(take_lock).await.unwrap().is_some()).await;
    }
}
