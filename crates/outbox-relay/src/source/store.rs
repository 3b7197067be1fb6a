//! The intake's connection to the local queue.

use std::sync::Arc;
use std::time::Duration;

use outbox_core::{Delivery, StoreError, StoreErrorKind};
use outbox_pg::inbox::{HandledType, HandlerPool, LocalQueue};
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
        if messages.iter().any(|message| message.may_clash || message.former.is_some()) {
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

/// The local queue and a connection to it.
#[derive(Debug)]
pub(super) struct Store {
    pool: Arc<HandlerPool>,
    queue: LocalQueue,
    connection: Option<PgConnection>,
    last_used: Instant,
    /// Nothing has been inserted through `connection` yet.
    is_new: bool,
    /// The switches that the queue is known to have made.
    order: KeyOrder,
    /// The last batch had duplicates or shared IDs, so storing the next without a check would probably be undone.
    expects_known_ids: bool,
}

/// Each call keeps the connection only if it succeeds.
impl Store {
    pub(super) fn new(pool: Arc<HandlerPool>, queue: LocalQueue) -> Self {
        Self {
            pool,
            queue,
            connection: None,
            last_used: Instant::now(),
            is_new: true,
            order: KeyOrder::default(),
            expects_known_ids: false,
        }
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

    pub(super) async fn insert(&mut self, batch: &Batch, misfits: &Misfits) -> Result<u64, String> {
        let mut connection = self.take_connection().await?;
        let stored = match batch {
            Batch::Final(messages) => bounded(self.queue.store(&mut connection, messages)).await?,
            Batch::Provisional(messages) => {
                bounded(self.insert_provisional(&mut connection, messages, misfits)).await?
            }
        };
        // The first insert of a connection has a lock timeout, so that retries cannot pile up behind a locked table.
        if std::mem::take(&mut self.is_new) {
            let Ok(is_direct) = bounded(self.pool.is_direct(&mut connection)).await else { return Ok(stored) };
            self.queue.set_direct(is_direct);
        }
        self.connection = Some(connection);
        Ok(stored)
    }

    /// New IDs cannot be shared, so the usual batch needs no check.
    async fn insert_provisional(
        &mut self,
        connection: &mut PgConnection,
        messages: &[Decoded],
        misfits: &Misfits,
    ) -> Result<u64, StoreError> {
        if !self.expects_known_ids && !self.needs_order(messages) {
            let deliveries: Vec<Delivery> = messages.iter().map(|message| message.delivery.clone()).collect();
            if self.queue.store_if_new(connection, &deliveries).await? {
                return Ok(deliveries.len() as u64);
            }
        }
        self.insert_checked(connection, messages.to_vec(), misfits).await
    }

    /// Reads the queue's order and IDs under the same lock as the insert, so that no other replica changes them in between.
    async fn insert_checked(
        &mut self,
        connection: &mut PgConnection,
        mut messages: Vec<Decoded>,
        misfits: &Misfits,
    ) -> Result<u64, StoreError> {
        let (mut tx, order) = if self.needs_order(&messages) {
            KeyOrder::lock(&self.queue, connection).await?
        } else {
            (self.queue.begin(connection).await?, self.order)
        };
        let has_clash = clash::separate(&self.queue, &mut tx, &mut messages).await?;
        if has_clash {
            misfits.on_clash();
        }
        let deliveries: Vec<Delivery> = messages.into_iter().map(|message| message.into_delivery(order)).collect();
        let stored = self.queue.store(&mut tx, &deliveries).await?;
        commit(tx).await?;
        self.order = order;
        self.expects_known_ids = has_clash || stored < deliveries.len() as u64;
        Ok(stored)
    }

    fn needs_order(&self, messages: &[Decoded]) -> bool {
        messages.iter().any(|message| self.order.retained(message.former.as_ref()).is_some())
    }

    pub(super) async fn close_if_idle(&mut self) {
        if let Some(connection) = self.connection.take_if(|_| self.last_used.elapsed() > IDLE_TIMEOUT) {
            // If the Terminate message is not delivered, the server still detects the closed socket.
            let _ = timeout(DATABASE_TIMEOUT, connection.close()).await;
        }
    }

    async fn take_connection(&mut self) -> Result<PgConnection, String> {
        self.last_used = Instant::now();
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

pub(super) async fn commit(tx: PgTransaction<'_>) -> Result<(), StoreError> {
    tx.commit().await.map_err(|error| StoreError::new(StoreErrorKind::Unavailable, format!("committing: {error}")))
}

async fn bounded<T>(call: impl Future<Output = Result<T, StoreError>>) -> Result<T, String> {
    let result = timeout(DATABASE_TIMEOUT, Box::pin(call)).await;
    let result = result.map_err(|_| format!("database: no response within {DATABASE_TIMEOUT:?}"))?;
    result.map_err(|error| format!("database: {error}"))
}
