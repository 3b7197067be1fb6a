//! Moves messages from the broker to the local queue: receive, store, acknowledge.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use outbox_core::{Backoff, Delivery, StoreError, Subscriber};
use outbox_pg::inbox::{HandledType, HandlerPool, LocalQueue};
use sqlx::PgConnection;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::admission::Admission;
use crate::health::ConsumerHealth;

const BATCH: u64 = 500;
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));

/// The timeout for a database call. It exceeds the 20 s for which storing may wait for another replica.
const DATABASE_TIMEOUT: Duration = Duration::from_secs(30);

/// How often a full queue is counted again.
const FULL_INTERVAL: Duration = Duration::from_millis(250);

/// A queue that has had no room for this long is reported as a problem. Shorter waits are ordinary backpressure.
const FULL_TOO_LONG: Duration = Duration::from_secs(30);

/// How long shutdown waits for the current batch to be acknowledged, and for the subscriber to close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(crate) struct Intake {
    subscriber: Box<dyn Subscriber>,
    admission: Arc<Admission>,
    max_backlog: u64,
    /// How many more events fit, as of the last count. Handling only ever adds to it.
    room: u64,
    store: Store,
    health: ConsumerHealth,
}

/// The local queue and a connection to it.
#[derive(Debug)]
pub(crate) struct Store {
    pool: Arc<HandlerPool>,
    queue: LocalQueue,
    connection: Option<PgConnection>,
    /// Nothing has been inserted through `connection` yet.
    is_new: bool,
}

impl Intake {
    pub(crate) fn new(
        subscriber: Box<dyn Subscriber>,
        admission: Arc<Admission>,
        max_backlog: u64,
        store: Store,
        health: ConsumerHealth,
    ) -> Self {
        Self { subscriber, admission, max_backlog, room: 0, store, health }
    }

    /// Runs until `stop`. Whatever was not acknowledged by then is delivered again.
    pub(crate) async fn run(mut self, stop: &CancellationToken) {
        let mut failures = 0;
        while let Some(received) = stop.run_until_cancelled(self.receive()).await {
            let result = match received {
                Ok(batch) => tokio::select! {
                    result = self.accept(batch) => result,
                    () = async { stop.cancelled().await; sleep(CLOSE_TIMEOUT).await } => break,
                },
                Err(problem) => Err(problem),
            };
            failures = if result.is_err() { failures + 1 } else { 0 };
            self.health.report(result.err());
            if failures > 0 {
                stop.run_until_cancelled(sleep(RETRY_BACKOFF.jittered(failures, fastrand::f64()))).await;
            }
        }
        if timeout(CLOSE_TIMEOUT, self.subscriber.close()).await.is_err() {
            tracing::warn!("the subscriber did not close within {CLOSE_TIMEOUT:?}");
        }
    }

    /// Waits for room in the local queue, then receives a batch.
    async fn receive(&mut self) -> Result<Vec<Delivery>, String> {
        let started = Instant::now();
        while self.room == 0 {
            let limit = self.max_backlog;
            self.room = limit - self.store.count(limit).await?;
            // Count less often by waiting for more than a few free places, unless they are all there is.
            if self.room < BATCH.min(limit.div_ceil(2)) {
                sleep(FULL_INTERVAL).await;
            }
            if self.room == 0 && started.elapsed() > FULL_TOO_LONG {
                return Err(format!("the local queue is full ({limit} events); look for blocked or failing events"));
            }
        }
        let max = usize::try_from(self.room.min(BATCH)).unwrap_or(1);
        self.subscriber.receive(max).await.map_err(|error| format!("broker: {error}"))
    }

    /// Stores a batch, however long that takes, and then acknowledges it. Receiving anything else first could store an
    /// aggregate's later events before these.
    async fn accept(&mut self, batch: Vec<Delivery>) -> Result<(), String> {
        let received = batch.len() as u64;
        let mut failures = 0;
        let mut recorded = Vec::new();
        if !batch.iter().all(|delivery| self.admission.handles(delivery)) {
            recorded = loop {
                match self.store.recorded(&self.admission).await {
                    Ok(types) => break types,
                    Err(problem) => back_off(&self.health, &mut failures, problem).await,
                }
            };
        }
        let batch: Vec<_> =
            batch.into_iter().filter_map(|delivery| self.admission.admit(delivery, &recorded)).collect();
        let mut stored = 0;
        if !batch.is_empty() {
            stored = loop {
                match self.store.insert(&batch).await {
                    Ok(count) => break count,
                    Err(problem) => back_off(&self.health, &mut failures, problem).await,
                }
            };
        }
        let counters = self.health.counters();
        self.room = self.room.saturating_sub(batch.len() as u64);
        counters.duplicates.fetch_add(batch.len() as u64 - stored, Relaxed);
        counters.unhandled.fetch_add(received - batch.len() as u64, Relaxed);
        counters.received.fetch_add(received, Relaxed);
        self.subscriber.acknowledge().await.map_err(|error| format!("broker: {error}"))
    }
}

async fn back_off(health: &ConsumerHealth, failures: &mut u32, problem: String) {
    // The first failure is usually a connection that was closed while idle.
    if *failures > 0 {
        health.report(Some(problem));
    }
    *failures += 1;
    sleep(RETRY_BACKOFF.jittered(*failures, fastrand::f64())).await;
}

/// Each call keeps the connection only if it succeeds.
impl Store {
    pub(crate) const fn new(pool: Arc<HandlerPool>, queue: LocalQueue) -> Self {
        Self { pool, queue, connection: None, is_new: true }
    }

    async fn count(&mut self, limit: u64) -> Result<u64, String> {
        let mut connection = self.take_connection().await?;
        let count = bounded(self.queue.count(&mut connection, limit)).await?;
        self.connection = Some(connection);
        Ok(count)
    }

    async fn recorded(&mut self, admission: &Admission) -> Result<Vec<HandledType>, String> {
        let mut connection = self.take_connection().await?;
        let types = bounded(admission.recorded(&mut connection)).await?;
        self.connection = Some(connection);
        Ok(types)
    }

    async fn insert(&mut self, batch: &[Delivery]) -> Result<u64, String> {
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
