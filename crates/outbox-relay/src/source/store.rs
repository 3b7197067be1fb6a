//! Stores a consumer's received messages in PostgreSQL, with one connection that is opened on demand.
//!
//! - The *local queue* is the table in which received events wait for their handlers.
//! - A *position* says how far a partition has been stored. The statement that inserts a batch advances it too, and
//!   *refuses* the whole batch if that does not continue from the position.
//! - A *checkpoint* compares the positions with the broker's, and corrects them as the *tracker* proposes.
//! - In *direct mode*, an insert needs fewer round trips, but has no timeout while it waits for a locked table. It is
//!   used only after a first insert has succeeded on the same connection. A failed call drops its connection, so every
//!   retry has the timeout, and retries cannot pile up behind a lock.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use outbox_core::{Coverage, StoreError, StoreErrorKind};
use outbox_pg::inbox::{
    Advance, FailoverWatch, HandledType, LocalQueue, Positions, SubscriptionKey, has_asynchronous_standby,
};
use sqlx::{Connection as _, PgConnection};
use tokio::time::{Instant, timeout};

use super::admission::Gate;
use super::database::{Batch, Checkpoint, Database, DatabaseError, Insertion};
use super::inserter::Inserter;
use super::misfits::MappingProblems;
use super::pool::Pool;
use super::tracker::{Proposal, Tracker};

/// The timeout for a database call. It exceeds the 20 s for which storing may wait for another replica.
const DATABASE_TIMEOUT: Duration = Duration::from_secs(30);

/// The connection is closed after this long without a message, so that an idle consumer holds none.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The local queue and a connection to it.
#[derive(Debug)]
pub(super) struct Store {
    pool: Arc<Pool>,
    queue: LocalQueue,
    subscription: SubscriptionKey,
    /// `false` while the table of positions is missing or the role may not use it.
    can_store_positions: bool,
    /// Whether a replica of an earlier release has received recently. Such a replica is *untracked*: it stores no
    /// positions. This is assumed at first, and each checkpoint asks again until the answer is no.
    has_untracked_replica: bool,
    connected: Option<Connected>,
    /// When the connection was last needed. `checkpoint` and `has_asynchronous_standby` do not count, because they also
    /// run while no messages arrive.
    last_needed: Instant,
    inserter: Inserter,
}

impl Store {
    pub(super) fn new(pool: Arc<Pool>, queue: LocalQueue, subscription: SubscriptionKey) -> Self {
        Self {
            pool,
            queue,
            subscription,
            can_store_positions: true,
            has_untracked_replica: true,
            connected: None,
            last_needed: Instant::now(),
            inserter: Inserter::default(),
        }
    }

    /// Runs a checkpoint, unless the table of positions is unusable.
    async fn checkpoint_on(
        &mut self,
        connection: &mut PgConnection,
        tracker: &Tracker,
    ) -> Result<Checkpoint, StoreError> {
        let positions = self.queue.positions();
        self.can_store_positions = !positions.is_unusable(connection).await?;
        if !self.can_store_positions {
            return Ok(Checkpoint::TableUnusable);
        }

        if self.has_untracked_replica {
            self.has_untracked_replica = self.queue.has_untracked_replica(connection, &self.subscription.name).await?;
        }

        let proposal = revise(&positions, connection, &self.subscription, tracker, self.has_untracked_replica).await?;
        let gaps = positions.gaps(connection).await?;
        Ok(Checkpoint::Committed { proposal, gaps })
    }

    /// Makes one attempt to insert a batch and to advance the positions.
    async fn insert_on(
        &mut self,
        connection: &mut PgConnection,
        batch: &Batch,
        coverage: &Coverage,
        mapping_problems: &MappingProblems,
    ) -> Result<Insertion, StoreError> {
        let advance = if self.can_store_positions { advance_over(coverage, &self.subscription) } else { None };

        match self.inserter.insert(&self.queue, connection, batch, advance, mapping_problems).await {
            Ok(insertion) => Ok(insertion),
            Err(error) => {
                self.stop_storing_positions_if_at_fault(connection, error.kind()).await?;
                Err(error)
            }
        }
    }

    /// Finds out whether an insert has failed because the table of positions is unusable. If so, later inserts do
    /// without that table, so the intake's retry can succeed.
    async fn stop_storing_positions_if_at_fault(
        &mut self,
        connection: &mut PgConnection,
        failure: StoreErrorKind,
    ) -> Result<(), StoreError> {
        // `Unprepared` means that the database is not set up: it lacks a table, or the role lacks a privilege.
        if failure == StoreErrorKind::Unprepared && self.queue.positions().is_unusable(connection).await? {
            self.can_store_positions = false;
        }
        Ok(())
    }

    /// Runs `call` on the connection, and gives up after a timeout or a failover. The connection is kept only if the
    /// call succeeds.
    async fn with_connection<T>(
        &mut self,
        call: impl AsyncFnOnce(&mut Self, &mut PgConnection) -> Result<T, StoreError>,
    ) -> Result<T, DatabaseError> {
        let Connected { mut connection, watch, has_inserted } = with_timeout(self.take_connection()).await?;

        let call_unless_failover = async {
            // The outer error is that of a failover, and the inner one is the call's own.
            watch.unless_replaced(call(self, &mut connection)).await.flatten()
        };
        let output = with_timeout(call_unless_failover).await?;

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

        // A connection's first insert never uses direct mode.
        self.queue.set_direct(false);

        let mut connection = self.pool.connect().await?;
        let watch = self.pool.watch(&mut connection).await?;
        Ok(Connected { connection, watch, has_inserted: false })
    }

    /// Turns on direct mode after a connection's first insert, unless the connection leads through a pooler.
    async fn choose_mode_after_first_insert(&mut self) {
        let Some(connected) = &mut self.connected else { return };
        if connected.has_inserted {
            return;
        }
        connected.has_inserted = true;

        let bypasses_pooler =
            self.with_connection(async |store, connection| store.pool.is_direct(connection).await).await;
        self.queue.set_direct(bypasses_pooler.unwrap_or(false));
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
                self.with_connection(async |store, connection| store.checkpoint_on(connection, tracker).await).await;
            if result.is_ok() {
                return result;
            }
        }

        // `briefly` lends a connection for this one call, so that the checkpoints of an idle consumer keep none open.
        let pool = Arc::clone(&self.pool);
        with_timeout(pool.briefly(async |connection| self.checkpoint_on(connection, tracker).await)).await
    }

    async fn insert(
        &mut self,
        batch: &Batch,
        coverage: &Coverage,
        mapping_problems: &MappingProblems,
    ) -> Result<Insertion, DatabaseError> {
        self.last_needed = Instant::now();

        let insertion = self
            .with_connection(async |store, connection| {
                store.insert_on(connection, batch, coverage, mapping_problems).await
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

/// Reads the positions and writes the tracker's corrections, in one transaction. Returns the committed proposal.
async fn revise(
    positions: &Positions,
    connection: &mut PgConnection,
    subscription: &SubscriptionKey,
    tracker: &Tracker,
    has_untracked_replica: bool,
) -> Result<Proposal, StoreError> {
    // `Positions::revise` calls `decide` between its read and its write, but returns nothing of the result.
    let mut saved_proposal = None;
    let decide = |stored_positions| {
        let proposal = tracker.propose(stored_positions, has_untracked_replica);
        let revision = proposal.revision();
        saved_proposal = Some(proposal);
        revision
    };
    positions.revise(connection, subscription, decide).await?;

    // `revise` cannot succeed without calling `decide`.
    Ok(saved_proposal.expect("the positions were revised"))
}

/// Returns how a batch advances the positions, or `None` if its subscriber reports none.
fn advance_over<'a>(coverage: &'a Coverage, subscription: &'a SubscriptionKey) -> Option<Advance<'a>> {
    if coverage.spans.is_empty() {
        return None;
    }

    // Both `logs` and `identities` say from which stream or topic each partition was read.
    Some(Advance { subscription, spans: &coverage.spans, logs: &coverage.identities })
}

/// Whether the consumer has ever received a message. Opens a connection of its own.
pub(super) async fn has_received(pool: &Pool, queue: &LocalQueue) -> Result<bool, DatabaseError> {
    with_timeout(async { queue.has_received(&mut pool.connect().await?, None).await }).await
}

async fn with_timeout<T>(call: impl Future<Output = Result<T, StoreError>>) -> Result<T, DatabaseError> {
    // The futures of database calls are large, so they are kept on the heap.
    match timeout(DATABASE_TIMEOUT, Box::pin(call)).await {
        Ok(result) => result.map_err(DatabaseError::Store),
        Err(_elapsed) => Err(DatabaseError::Timeout(DATABASE_TIMEOUT)),
    }
}
