//! Stores a consumer's received messages in PostgreSQL, with one connection that is opened on demand.
//!
//! - The *local queue* is the table in which received events wait for their handlers.
//! - A *position* says how far a partition has been stored. The statement that inserts a batch advances it too, and
//!   *refuses* the whole batch if that does not continue from the position.
//! - A *checkpoint* compares the positions with the broker's, and corrects them.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use outbox_core::{Coverage, StoreError, StoreErrorKind};
use outbox_pg::inbox::{
    Advance, FailoverWatch, HandledType, HandlerPool, LocalQueue, SubscriptionKey, has_asynchronous_standby,
};
use sqlx::{Connection as _, PgConnection};
use tokio::time::{Instant, timeout};

use super::admission::Gate;
use super::database::{Batch, Checkpoint, Database, DatabaseError, Insertion};
use super::inserter::Inserter;
use super::misfits::MappingProblems;
use super::tracker::Tracker;

/// The timeout for a database call. It exceeds the 20 s for which storing may wait for another replica.
const DATABASE_TIMEOUT: Duration = Duration::from_secs(30);

/// The connection is closed after this long without a message, so that an idle consumer holds none.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The local queue and a connection to it.
#[derive(Debug)]
pub(super) struct Store {
    pool: Arc<HandlerPool>,
    queue: LocalQueue,
    subscription: SubscriptionKey,
    /// `false` while the table of positions is missing or the role may not use it.
    can_store_positions: bool,
    /// `true` until a checkpoint finds that no replica of an old release, which stores no positions, has run recently.
    may_have_old_replicas: bool,
    connected: Option<Connected>,
    /// When receiving last needed the connection. The checks that follow a survey of the broker do not count.
    last_needed: Instant,
    inserter: Inserter,
}

impl Store {
    pub(super) fn new(pool: Arc<HandlerPool>, queue: LocalQueue, subscription: SubscriptionKey) -> Self {
        Self {
            pool,
            queue,
            subscription,
            can_store_positions: true,
            may_have_old_replicas: true,
            connected: None,
            last_needed: Instant::now(),
            inserter: Inserter::default(),
        }
    }

    /// Reads the positions, and writes the corrections that the tracker proposes.
    async fn revise_positions(
        &mut self,
        connection: &mut PgConnection,
        tracker: &Tracker,
    ) -> Result<Checkpoint, StoreError> {
        let positions = self.queue.positions();
        self.can_store_positions = !positions.is_unusable(connection).await?;
        if !self.can_store_positions {
            return Ok(Checkpoint::TableUnusable);
        }

        if self.may_have_old_replicas {
            self.may_have_old_replicas = self.queue.has_untracked_replica(connection, &self.subscription.name).await?;
        }

        // `revise` reads and writes the positions in one transaction, and calls `decide` in between. The callback also
        // saves its proposal, which the caller needs once it has committed.
        let mut saved_proposal = None;
        let decide = |stored_positions| {
            let proposal = tracker.propose(stored_positions, self.may_have_old_replicas);
            saved_proposal.insert(proposal).revision()
        };
        positions.revise(connection, &self.subscription, decide).await?;

        // `revise` cannot succeed without calling `decide`.
        let proposal = saved_proposal.expect("the positions were revised");
        let gaps = positions.gaps(connection).await?;
        Ok(Checkpoint::Committed { proposal, gaps })
    }

    /// Inserts a batch. If that fails because the table of positions is unusable, the caller's retry does without it.
    async fn insert_or_stop_storing_positions(
        &mut self,
        connection: &mut PgConnection,
        batch: &Batch,
        advance: Option<Advance<'_>>,
        mapping_problems: &MappingProblems,
    ) -> Result<Insertion, StoreError> {
        let result = self.inserter.insert(&self.queue, connection, batch, advance, mapping_problems).await;

        let lacks_table_or_privilege = result.as_ref().is_err_and(|error| error.kind() == StoreErrorKind::Unprepared);
        if lacks_table_or_privilege && self.queue.positions().is_unusable(connection).await? {
            self.can_store_positions = false;
        }
        result
    }

    /// Runs `call` on the connection, and gives up after a timeout or a failover. The connection is kept only if the
    /// call succeeds.
    async fn with_connection<T>(
        &mut self,
        call: impl AsyncFnOnce(&mut Self, &mut PgConnection) -> Result<T, StoreError>,
    ) -> Result<T, DatabaseError> {
        let Connected { mut connection, watch, has_inserted } = with_timeout(self.take_connection()).await?;
        let output = with_timeout(async { watch.unless_replaced(call(self, &mut connection)).await? }).await?;
        self.connected = Some(Connected { connection, watch, has_inserted });
        Ok(output)
    }

    /// Takes the open connection, or opens one if there is none or it no longer leads to the primary.
    async fn take_connection(&mut self) -> Result<Connected, StoreError> {
        if let Some(mut connected) = self.connected.take()
            && !self.pool.is_outdated(&mut connected.connection).await
        {
            return Ok(connected);
        }

        // A new connection starts without direct mode; see `choose_mode_after_first_insert`.
        self.queue.set_direct(false);

        let mut connection = self.pool.connect().await?;
        let watch = self.pool.watch(&mut connection).await?;
        Ok(Connected { connection, watch, has_inserted: false })
    }

    /// Turns on the queue's *direct mode* after a connection's first insert, unless it leads through a pooler.
    ///
    /// Direct mode saves round trips, but waits for a locked table without a timeout, so retries could pile up behind
    /// one. They do not, because a failed call drops its connection, and the retry is then a first insert again.
    async fn choose_mode_after_first_insert(&mut self) {
        let Some(connected) = &mut self.connected else { return };
        if connected.has_inserted {
            return;
        }
        connected.has_inserted = true;

        let is_direct = self.with_connection(async |store, connection| store.pool.is_direct(connection).await).await;
        self.queue.set_direct(is_direct.unwrap_or(false));
    }
}

#[async_trait]
impl Database for Store {
    async fn count_queued(&mut self, limit: u64) -> Result<u64, DatabaseError> {
        self.last_needed = Instant::now();
        self.with_connection(async |store, connection| store.queue.count(connection, limit).await).await
    }

    async fn types_of_all_versions(&mut self, gate: &Gate) -> Result<Vec<HandledType>, DatabaseError> {
        self.last_needed = Instant::now();
        self.with_connection(async |_, connection| gate.types_of_all_versions(connection).await).await
    }

    async fn has_received(&mut self, within: Duration) -> Result<bool, DatabaseError> {
        self.last_needed = Instant::now();
        self.with_connection(async |store, connection| store.queue.has_received(connection, Some(within)).await).await
    }

    async fn has_asynchronous_standby(&mut self) -> bool {
        // The answer only leads to a warning, so a failure counts as "no".
        self.with_connection(async |_, connection| has_asynchronous_standby(connection).await).await.unwrap_or(false)
    }

    async fn checkpoint(&mut self, tracker: &Tracker) -> Result<Checkpoint, DatabaseError> {
        // Prefer the open connection. It may have been closed while it was idle, so a failure falls through.
        if self.connected.is_some() {
            let result =
                self.with_connection(async |store, connection| store.revise_positions(connection, tracker).await).await;
            if result.is_ok() {
                return result;
            }
        }

        // Borrow a connection, so that the checkpoints of an idle consumer do not keep one open.
        let pool = Arc::clone(&self.pool);
        with_timeout(pool.briefly(async |connection| self.revise_positions(connection, tracker).await)).await
    }

    async fn insert(
        &mut self,
        batch: &Batch,
        coverage: &Coverage,
        mapping_problems: &MappingProblems,
    ) -> Result<Insertion, DatabaseError> {
        self.last_needed = Instant::now();

        let subscription = self.subscription.clone();
        let advance = if self.can_store_positions && !coverage.spans.is_empty() {
            Some(Advance { subscription: &subscription, spans: &coverage.spans, logs: &coverage.identities })
        } else {
            None
        };
        let insertion = self
            .with_connection(async |store, connection| {
                store.insert_or_stop_storing_positions(connection, batch, advance, mapping_problems).await
            })
            .await?;

        self.choose_mode_after_first_insert().await;
        Ok(insertion)
    }

    async fn probe(&mut self) -> Result<(), DatabaseError> {
        self.last_needed = Instant::now();
        self.with_connection(async |store, connection| store.queue.probe(connection).await).await
    }

    async fn close_if_idle(&mut self) {
        if self.last_needed.elapsed() > IDLE_TIMEOUT
            && let Some(Connected { connection, .. }) = self.connected.take()
        {
            // If the Terminate message is not delivered, the server still detects the closed socket.
            let _ = timeout(DATABASE_TIMEOUT, connection.close()).await;
        }
    }
}

/// A connection, and the watch that ends a call on it if another server becomes the primary.
#[derive(Debug)]
struct Connected {
    connection: PgConnection,
    watch: FailoverWatch,
    has_inserted: bool,
}

/// Whether the consumer has ever received a message. Opens a connection of its own.
pub(super) async fn has_received(pool: &HandlerPool, queue: &LocalQueue) -> Result<bool, DatabaseError> {
    with_timeout(async { queue.has_received(&mut pool.connect().await?, None).await }).await
}

async fn with_timeout<T>(call: impl Future<Output = Result<T, StoreError>>) -> Result<T, DatabaseError> {
    // The futures of database calls are large, so they are kept on the heap.
    match timeout(DATABASE_TIMEOUT, Box::pin(call)).await {
        Ok(result) => result.map_err(DatabaseError::Store),
        Err(_elapsed) => Err(DatabaseError::Timeout(DATABASE_TIMEOUT)),
    }
}
