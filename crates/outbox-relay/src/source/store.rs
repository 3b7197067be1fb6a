//! The intake's connection to the local queue.

use std::sync::Arc;
use std::time::Duration;

use outbox_core::{Delivery, StoreError};
use outbox_pg::inbox::{HandledType, HandlerPool, LocalQueue};
use sqlx::PgConnection;
use tokio::time::timeout;

use super::admission::Gate;

/// The timeout for a database call. It exceeds the 20 s for which storing may wait for another replica.
const DATABASE_TIMEOUT: Duration = Duration::from_secs(30);

/// The local queue and a connection to it.
#[derive(Debug)]
pub(super) struct Store {
    pool: Arc<HandlerPool>,
    queue: LocalQueue,
    connection: Option<PgConnection>,
    /// Nothing has been inserted through `connection` yet.
    is_new: bool,
}

/// Each call keeps the connection only if it succeeds.
impl Store {
    pub(super) const fn new(pool: Arc<HandlerPool>, queue: LocalQueue) -> Self {
        Self { pool, queue, connection: None, is_new: true }
    }

    pub(super) async fn count(&mut self, limit: u64) -> Result<u64, String> {
        let mut connection = self.take_connection().await?;
        let count = bounded(self.queue.count(&mut connection, limit)).await?;
        self.connection = Some(connection);
        Ok(count)
    }

    pub(super) async fn recorded(&mut self, gate: &Gate) -> Result<Vec<HandledType>, String> {
        let mut connection = self.take_connection().await?;
        let types = bounded(gate.recorded(&mut connection)).await?;
        self.connection = Some(connection);
        Ok(types)
    }

    pub(super) async fn insert(&mut self, batch: &[Delivery]) -> Result<u64, String> {
        let mut connection = self.take_connection().await?;
        let stored = bounded(self.queue.store(&mut connection, batch)).await?;
        // The first insert of a connection has a lock timeout, so that retries cannot pile up behind a locked table.
        if std::mem::take(&mut self.is_new) {
            let Ok(is_direct) = bounded(self.pool.is_direct(&mut connection)).await else { return Ok(stored) };
            self.queue.set_direct(is_direct);
        }
        self.connection = Some(connection);
        Ok(stored)
    }

    async fn take_connection(&mut self) -> Result<PgConnection, String> {
        if let Some(mut connection) = self.connection.take()
            && !self.pool.is_outdated(&mut connection).await
        {
            return Ok(connection);
        }
        self.is_new = true;
        self.queue.set_direct(false);
        bounded(self.pool.connect()).await
    }
}

async fn bounded<T>(call: impl Future<Output = Result<T, StoreError>>) -> Result<T, String> {
    let result = timeout(DATABASE_TIMEOUT, Box::pin(call)).await;
    let result = result.map_err(|_| format!("database: no response within {DATABASE_TIMEOUT:?}"))?;
    result.map_err(|error| format!("database: {error}"))
}
