//! The intake's connection to the local queue.

use std::sync::Arc;
use std::time::Duration;

use outbox_core::{Coverage, Delivery, Position, Span, StoreError, StoreErrorKind};
use outbox_pg::inbox::{
    Advance, FailoverWatch, Gap, HandledType, HandlerPool, LocalQueue, SubscriptionKey, has_asynchronous_standby,
};
use sqlx::{Connection as _, PgConnection, PgTransaction};
use tokio::time::{Instant, timeout};

use super::admission::Gate;
use super::clash;
use super::decoder::Decoded;
use super::misfits::Misfits;
use super::order::KeyOrder;

/// The timeout for a database call. It exceeds the 20 s for which storing may wait for another replica.
const DATABASE_TIMEOUT: Duration = Duration::from_secs(30);

/// The connection is closed after this long without a message, so that an idle consumer holds none.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// Admitted messages.
#[derive(Debug)]
pub(super) enum Batch {
    Final(Vec<Delivery>),
    /// Some IDs or aggregates depend on what the queue holds.
    Provisional(Vec<Decoded>),
}

impl Batch {
    pub(super) fn new(messages: Vec<Decoded>) -> Self {
        if messages
            .iter()
            .any(|message| !message.distinctions.is_empty() || message.variant.is_some() || message.former.is_some())
        {
            return Self::Provisional(messages);
        }
        Self::Final(messages.into_iter().map(|message| message.delivery).collect())
    }

    pub(super) const fn len(&self) -> u64 {
        match self {
            Self::Final(messages) => messages.len() as u64,
            Self::Provisional(messages) => messages.len() as u64,
        }
    }
}

/// What became of a batch.
#[derive(Debug)]
pub(super) enum Stored {
    /// It was stored, with this many new events.
    Events(u64),
    /// It was refused, because the database may lack the messages from these positions.
    Missing(Vec<(String, Position)>),
}

/// The result of comparing the broker's positions with the stored ones.
#[derive(Debug)]
pub(super) struct Checkpoint {
    /// As in [`Stored::Missing`].
    pub(super) missing: Vec<(String, Position)>,
    /// The gaps that are not acknowledged, or `None` if positions cannot be stored.
    pub(super) gaps: Option<Vec<Gap>>,
}

#[derive(Debug)]
struct Connected {
    connection: PgConnection,
    watch: FailoverWatch,
}

/// The local queue and a connection to it.
#[derive(Debug)]
pub(super) struct Store {
    pool: Arc<HandlerPool>,
    queue: LocalQueue,
    subscription: SubscriptionKey,
    /// `false` while the table of positions is missing or the role may not use it.
    has_positions: bool,
    connected: Option<Connected>,
    /// When the connection was last used for anything but a checkpoint.
    last_used: Instant,
    /// Nothing has been inserted through the connection yet.
    is_new: bool,
    /// The switches that the queue is known to have made.
    order: KeyOrder,
    /// The last batch had duplicates or shared IDs, so storing the next without a check would probably be undone.
    expects_known_ids: bool,
}

/// Each call keeps the connection only if it succeeds.
impl Store {
    pub(super) fn new(pool: Arc<HandlerPool>, queue: LocalQueue, subscription: SubscriptionKey) -> Self {
        Self {
            pool,
            queue,
            subscription,
            has_positions: true,
            connected: None,
            last_used: Instant::now(),
            is_new: true,
            order: KeyOrder::default(),
            expects_known_ids: false,
        }
    }

    pub(super) async fn count(&mut self, limit: u64) -> Result<u64, String> {
        self.last_used = Instant::now();
        self.call(async |store, connection| store.queue.count(connection, limit).await).await
    }

    pub(super) async fn recorded(&mut self, gate: &Gate) -> Result<Vec<HandledType>, String> {
        self.last_used = Instant::now();
        self.call(async |_, connection| gate.recorded(connection).await).await
    }

    /// Returns `false` if it cannot find out.
    pub(super) async fn has_asynchronous_standby(&mut self) -> bool {
        self.call(async |_, connection| has_asynchronous_standby(connection).await).await == Ok(true)
    }

    /// Records deletions, and spans that hold nothing to store. The spans' ends must not be older than `ends_read_at`.
    pub(super) async fn checkpoint(
        &mut self,
        coverage: &Coverage,
        ends_read_at: Instant,
    ) -> Result<Checkpoint, String> {
        let was_connected = self.connected.is_some();
        let result = self.call(async |store, connection| store.compare(connection, coverage, ends_read_at).await).await;
        if result.is_err() && was_connected {
            // The connection may have been closed while it was idle.
            return self.call(async |store, connection| store.compare(connection, coverage, ends_read_at).await).await;
        }
        result
    }

    async fn compare(
        &mut self,
        connection: &mut PgConnection,
        coverage: &Coverage,
        ends_read_at: Instant,
    ) -> Result<Checkpoint, StoreError> {
        let positions = self.queue.positions();
        self.has_positions = !positions.is_unusable(connection).await?;
        if !self.has_positions {
            for deletion in &coverage.deletions {
                if let Some(from) = deletion.first_lost(None) {
                    let (source, partition, until) = (&self.subscription.name, &deletion.partition, deletion.until);
                    tracing::error!(source, partition, %from, %until, "the broker may have deleted unread messages");
                }
            }
            return Ok(Checkpoint { missing: Vec::new(), gaps: None });
        }
        if !coverage.deletions.is_empty() {
            positions.record_gaps(connection, &self.subscription, &coverage.deletions).await?;
        }
        let missing = self.advance(connection, &coverage.spans, ends_read_at).await?;
        Ok(Checkpoint { missing, gaps: Some(positions.gaps(connection).await?) })
    }

    async fn advance(
        &self,
        connection: &mut PgConnection,
        spans: &[Span],
        ends_read_at: Instant,
    ) -> Result<Vec<(String, Position)>, StoreError> {
        match self.advancing(spans) {
            Some(advance) => self.queue.advance(connection, advance, ends_read_at).await,
            None => Ok(Vec::new()),
        }
    }

    fn advancing<'a>(&'a self, spans: &'a [Span]) -> Option<Advance<'a>> {
        (self.has_positions && !spans.is_empty()).then_some(Advance { subscription: &self.subscription, spans })
    }

    pub(super) async fn insert(&mut self, batch: &Batch, spans: &[Span], misfits: &Misfits) -> Result<Stored, String> {
        self.last_used = Instant::now();
        let insert = async |store: &mut Self, connection: &mut PgConnection| {
            let result = store.insert_unless_behind(connection, batch, spans, misfits).await;
            if result.as_ref().is_err_and(|error| error.kind() == StoreErrorKind::Unprepared) {
                // If the positions are the cause, the retry does without them.
                store.has_positions &= !store.queue.positions().is_unusable(connection).await?;
            }
            result
        };
        let stored = self.call(insert).await?;
        // The first insert of a connection has a lock timeout, so that retries cannot pile up behind a locked table.
        if std::mem::take(&mut self.is_new) {
            let is_direct = self.call(async |store, connection| store.pool.is_direct(connection).await).await;
            self.queue.set_direct(is_direct == Ok(true));
        }
        Ok(stored)
    }

    async fn insert_unless_behind(
        &mut self,
        connection: &mut PgConnection,
        batch: &Batch,
        spans: &[Span],
        misfits: &Misfits,
    ) -> Result<Stored, StoreError> {
        loop {
            let stored = match batch {
                Batch::Final(messages) => self.queue.store_at(connection, messages, self.advancing(spans)).await?,
                Batch::Provisional(messages) => self.insert_provisional(connection, messages, spans, misfits).await?,
            };
            if let Some(count) = stored {
                return Ok(Stored::Events(count));
            }
            // Nothing is missing if another replica has caught up meanwhile.
            let starts: Vec<Span> = spans.iter().map(|span| Span::new(&span.partition, span.from, span.from)).collect();
            let missing = self.advance(connection, &starts, Instant::now()).await?;
            if !missing.is_empty() {
                return Ok(Stored::Missing(missing));
            }
        }
    }

    /// New IDs cannot be shared, so the usual batch needs no check.
    async fn insert_provisional(
        &mut self,
        connection: &mut PgConnection,
        messages: &[Decoded],
        spans: &[Span],
        misfits: &Misfits,
    ) -> Result<Option<u64>, StoreError> {
        let has_variants = messages.iter().any(|message| message.variant.is_some());
        if !self.expects_known_ids && !has_variants && !self.needs_order(messages) {
            let deliveries: Vec<Delivery> = messages.iter().map(|message| message.delivery.clone()).collect();
            if self.queue.store_if_new(connection, &deliveries, self.advancing(spans)).await? {
                return Ok(Some(deliveries.len() as u64));
            }
        }
        self.insert_checked(connection, messages.to_vec(), spans, misfits).await
    }

    /// Reads the queue's order and IDs under the same lock as the insert, so that no other replica changes them in between.
    async fn insert_checked(
        &mut self,
        connection: &mut PgConnection,
        mut messages: Vec<Decoded>,
        spans: &[Span],
        misfits: &Misfits,
    ) -> Result<Option<u64>, StoreError> {
        let (mut tx, order) = if self.needs_order(&messages) {
            KeyOrder::lock(&self.queue, connection).await?
        } else {
            (self.queue.begin(connection).await?, self.order)
        };
        let clash = clash::separate(&self.queue, &mut tx, &mut messages).await?;
        if let Some(clash) = clash {
            misfits.on_clash(clash);
        }
        let deliveries: Vec<Delivery> = messages.into_iter().map(|message| message.into_delivery(order)).collect();
        let Some(stored) = self.queue.store_at(&mut tx, &deliveries, self.advancing(spans)).await? else {
            // Dropping the transaction rolls it back.
            return Ok(None);
        };
        commit(tx).await?;
        self.order = order;
        self.expects_known_ids = clash.is_some() || stored < deliveries.len() as u64;
        Ok(Some(stored))
    }

    fn needs_order(&self, messages: &[Decoded]) -> bool {
        messages.iter().any(|message| self.order.retained(message.former.as_ref()).is_some())
    }

    pub(super) async fn close_if_idle(&mut self) {
        if let Some(Connected { connection, .. }) = self.connected.take_if(|_| self.last_used.elapsed() > IDLE_TIMEOUT)
        {
            // If the Terminate message is not delivered, the server still detects the closed socket.
            let _ = timeout(DATABASE_TIMEOUT, connection.close()).await;
        }
    }

    /// Runs a call on the connection, until its timeout or a failover.
    async fn call<T>(
        &mut self,
        call: impl AsyncFnOnce(&mut Self, &mut PgConnection) -> Result<T, StoreError>,
    ) -> Result<T, String> {
        let Connected { mut connection, watch } = bounded(self.take_connection()).await?;
        let output = bounded(async { watch.unless_replaced(call(self, &mut connection)).await? }).await?;
        self.connected = Some(Connected { connection, watch });
        Ok(output)
    }

    async fn take_connection(&mut self) -> Result<Connected, StoreError> {
        if let Some(mut connected) = self.connected.take()
            && !self.pool.is_outdated(&mut connected.connection).await
        {
            return Ok(connected);
        }
        self.is_new = true;
        self.queue.set_direct(false);
        let mut connection = self.pool.connect().await?;
        let watch = self.pool.watch(&mut connection).await?;
        Ok(Connected { connection, watch })
    }
}

/// Whether the consumer has received a message, on a connection of its own.
pub(super) async fn has_received(pool: &HandlerPool, queue: &LocalQueue) -> Result<bool, String> {
    bounded(async { queue.has_received(&mut pool.connect().await?).await }).await
}

pub(super) async fn commit(tx: PgTransaction<'_>) -> Result<(), StoreError> {
    tx.commit().await.map_err(|error| StoreError::new(StoreErrorKind::Unavailable, format!("committing: {error}")))
}

async fn bounded<T>(call: impl Future<Output = Result<T, StoreError>>) -> Result<T, String> {
    let result = timeout(DATABASE_TIMEOUT, Box::pin(call)).await;
    let result = result.map_err(|_| format!("database: no response within {DATABASE_TIMEOUT:?}"))?;
    result.map_err(|error| format!("database: {error}"))
}
