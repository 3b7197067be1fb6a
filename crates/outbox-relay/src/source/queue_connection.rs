//! One connection to a consumer's local queue. It is opened on demand, and closed after any failure.
//!
//! A fast insert needs fewer round trips, but has no timeout while it waits for a locked table. A connection uses fast
//! inserts only after an ordinary one has succeeded on it. Every later attempt has a new connection, and therefore the
//! timeout, so attempts cannot pile up behind a lock.

use std::sync::Arc;
use std::time::Duration;

use outbox_core::StoreError;
use outbox_pg::unstable::{FailoverWatch, LocalQueue};
use sqlx::{Connection as _, PgConnection};
use tokio::time::timeout;

use super::database::DatabaseError;
use super::pool::Pool;

/// The timeout for a database call. It exceeds the 20 s for which storing may wait for another replica.
const DATABASE_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs calls on the local queue, one at a time.
#[derive(Debug)]
pub(super) struct QueueConnection {
    pool: Arc<Pool>,
    queue: LocalQueue,
    /// `None` while there is no connection, and while a call is using it.
    session: Option<Session>,
}

impl QueueConnection {
    pub(super) const fn new(pool: Arc<Pool>, queue: LocalQueue) -> Self {
        Self { pool, queue, session: None }
    }

    pub(super) const fn is_open(&self) -> bool {
        self.session.is_some()
    }

    /// Runs `call` on the connection, and gives up after a timeout or a failover.
    pub(super) async fn run<T>(
        &mut self,
        call: impl AsyncFnOnce(&LocalQueue, &mut PgConnection) -> Result<T, StoreError>,
    ) -> Result<T, DatabaseError> {
        let mut session = with_timeout(self.take_or_open_session()).await?;
        self.queue.set_direct(session.uses_fast_inserts);

        let call_unless_failover = async {
            // `?` returns the error of a failover, and leaves the call's own result.
            session.watch.unless_replaced(call(&self.queue, &mut session.connection)).await?
        };
        let result = with_timeout(call_unless_failover).await;

        // After a failure, the session is dropped instead, which closes the connection.
        if result.is_ok() {
            self.session = Some(session);
        }
        result
    }

    /// Like [`run`](Self::run), on a connection that is borrowed for this one call, so that none stays open.
    pub(super) async fn run_on_borrowed_connection<T>(
        &self,
        call: impl AsyncFnOnce(&LocalQueue, &mut PgConnection) -> Result<T, StoreError>,
    ) -> Result<T, DatabaseError> {
        with_timeout(self.pool.briefly(async |connection| call(&self.queue, connection).await)).await
    }

    /// Takes the open session, or opens one if there is none or it no longer leads to the primary.
    async fn take_or_open_session(&mut self) -> Result<Session, StoreError> {
        if let Some(mut session) = self.session.take()
            && !self.pool.is_outdated(&mut session.connection).await
        {
            return Ok(session);
        }

        let mut connection = self.pool.connect().await?;
        let watch = self.pool.watch(&mut connection).await?;
        Ok(Session { connection, watch, has_inserted: false, uses_fast_inserts: false })
    }

    /// Records that an insert has succeeded. After a connection's first one, the next may be fast.
    pub(super) async fn on_inserted(&mut self) {
        if let Some(session) = &mut self.session
            && !session.has_inserted
        {
            session.has_inserted = true;
            self.enable_fast_inserts_unless_pooled().await;
        }
    }

    /// Fast inserts do not work through a transaction pooler, such as PgBouncer.
    async fn enable_fast_inserts_unless_pooled(&mut self) {
        let pool = Arc::clone(&self.pool);
        let pooler_check = self
            .run(async |_, connection| {
                let is_direct = pool.is_direct(connection).await?;
                if is_direct {
                    LocalQueue::keep_plans(connection).await?;
                }
                Ok(is_direct)
            })
            .await;

        // An error is ignored. It has closed the connection, and the next one starts with ordinary inserts.
        if let Ok(bypasses_pooler) = pooler_check
            && let Some(session) = &mut self.session
        {
            session.uses_fast_inserts = bypasses_pooler;
        }
    }

    pub(super) async fn close(&mut self) {
        if let Some(Session { connection, .. }) = self.session.take() {
            // If the Terminate message is not delivered, the server still detects the closed socket.
            let _ = timeout(DATABASE_TIMEOUT, connection.close()).await;
        }
    }
}

/// An open connection, and what is known about it.
#[derive(Debug)]
struct Session {
    /// Ends a call if another server becomes the primary.
    watch: FailoverWatch,
    connection: PgConnection,
    has_inserted: bool,
    uses_fast_inserts: bool,
}

pub(super) async fn with_timeout<T>(call: impl Future<Output = Result<T, StoreError>>) -> Result<T, DatabaseError> {
    // The futures of database calls are large, so they are kept on the heap.
    match timeout(DATABASE_TIMEOUT, Box::pin(call)).await {
        Ok(result) => result.map_err(DatabaseError::Store),
        Err(_elapsed) => Err(DatabaseError::Timeout(DATABASE_TIMEOUT)),
    }
}
