//! Stores one subscription's received messages in PostgreSQL.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use outbox_core::Coverage;
use outbox_pg::inbox::HandledType;
use outbox_pg::unstable::{LocalQueue, SubscriptionKey, has_asynchronous_standby};
use tokio::time::Instant;

use super::admission::Gate;
use super::database::{Batch, Checkpoint, Database, DatabaseError, Insertion};
use super::inserter::Inserter;
use super::misfits::MappingProblems;
use super::pool::Pool;
use super::position_table::PositionTable;
use super::queue_connection::{QueueConnection, with_timeout};
use super::tracker::Tracker;

/// The connection is closed after this long without a message, so that an idle consumer holds none.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The local queue and the positions of one subscription.
#[derive(Debug)]
pub(super) struct Store {
    /// Opened on demand, and closed after a failed call.
    connection: QueueConnection,
    /// When the connection was last needed. `checkpoint` and `has_asynchronous_standby` do not count, because they also
    /// run while no messages arrive.
    last_needed: Instant,
    positions: PositionTable,
    inserter: Inserter,
}

impl Store {
    pub(super) fn new(pool: Arc<Pool>, queue: LocalQueue, subscription: SubscriptionKey) -> Self {
        Self {
            connection: QueueConnection::new(pool, queue),
            last_needed: Instant::now(),
            positions: PositionTable::new(subscription),
            inserter: Inserter::default(),
        }
    }
}

#[async_trait]
impl Database for Store {
    async fn count_queued(&mut self, limit: u64) -> Result<u64, DatabaseError> {
        self.last_needed = Instant::now();
        self.connection.run(async |queue, conn| queue.count(conn, limit).await).await
    }

    async fn types_of_all_versions(&mut self, gate: &Gate) -> Result<Vec<HandledType>, DatabaseError> {
        self.last_needed = Instant::now();
        self.connection.run(async |_, conn| gate.types_of_all_versions(conn).await).await
    }

    async fn has_received(&mut self, within: Duration) -> Result<bool, DatabaseError> {
        self.last_needed = Instant::now();
        self.connection.run(async |queue, conn| queue.has_received(conn, Some(within)).await).await
    }

    async fn has_asynchronous_standby(&mut self) -> bool {
        // The answer only leads to a warning, so a failure counts as "no".
        self.connection.run(async |_, conn| has_asynchronous_standby(conn).await).await.unwrap_or(false)
    }

    async fn checkpoint(&mut self, tracker: &Tracker) -> Result<Checkpoint, DatabaseError> {
        let Self { connection, positions, .. } = self;

        // Prefer the open connection. It may have been closed while it was idle, so a failure falls through.
        if connection.is_open() {
            let result = connection.run(async |queue, conn| positions.checkpoint(queue, conn, tracker).await).await;
            if result.is_ok() {
                return result;
            }
        }

        // The checkpoints of an idle consumer must keep no connection open.
        connection
            .run_on_borrowed_connection(async |queue, conn| positions.checkpoint(queue, conn, tracker).await)
            .await
    }

    async fn insert(
        &mut self,
        batch: &Batch,
        coverage: &Coverage,
        mapping_problems: &MappingProblems,
    ) -> Result<Insertion, DatabaseError> {
        self.last_needed = Instant::now();
        let Self { connection, positions, inserter, .. } = self;

        let insertion = connection
            .run(async |queue, conn| {
                let advance = positions.advance_over(coverage);
                inserter.insert(queue, conn, batch, advance, mapping_problems).await
            })
            .await?;

        connection.on_inserted().await;
        Ok(insertion)
    }

    async fn probe(&mut self) -> Result<(), DatabaseError> {
        self.last_needed = Instant::now();
        self.connection.run(async |queue, conn| queue.probe(conn).await).await
    }

    async fn close_if_idle(&mut self) {
        if self.last_needed.elapsed() > IDLE_TIMEOUT {
            self.connection.close().await;
        }
    }
}

/// Whether the consumer has ever received a message. Opens a connection of its own.
pub(super) async fn has_received(pool: &Pool, queue: &LocalQueue) -> Result<bool, DatabaseError> {
    with_timeout(async { queue.has_received(&mut pool.connect().await?, None).await }).await
}
