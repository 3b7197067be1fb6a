//! Moves messages from the broker to the local queue: receive, store, acknowledge.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use outbox_core::{Backoff, Delivery, StoreError, Subscriber, TypeNames};
use outbox_pg::PgConfig;
use outbox_pg::inbox::LocalQueue;
use sqlx::PgConnection;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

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
    handled: Vec<TypeNames>,
    max_backlog: u64,
    /// How many more events fit, as of the last count. Handling only ever adds to it.
    room: u64,
    store: Store,
    health: ConsumerHealth,
}

/// The local queue and a connection to it.
#[derive(Debug)]
pub(crate) struct Store {
    pub(crate) database: PgConfig,
    pub(crate) queue: LocalQueue,
    pub(crate) connection: Option<PgConnection>,
}

impl Intake {
    pub(crate) fn new(
        subscriber: Box<dyn Subscriber>,
        handled: Vec<TypeNames>,
        max_backlog: u64,
        store: Store,
        health: ConsumerHealth,
    ) -> Self {
        Self { subscriber, handled, max_backlog, room: 0, store, health }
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
            self.room = limit - self.store.call(Call::Count(limit)).await?;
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
    async fn accept(&mut self, mut batch: Vec<Delivery>) -> Result<(), String> {
        let (counters, received) = (self.health.counters(), batch.len() as u64);
        batch.retain(|delivery| match delivery {
            Delivery::Event(event) => self.handled.contains(&(&event.aggregate_type, &event.event_type)),
            Delivery::Undecodable(_) => true,
        });
        let (mut stored, mut failures) = (0, 0);
        while !batch.is_empty() {
            match self.store.call(Call::Store(&batch)).await {
                Ok(count) => {
                    stored = count;
                    break;
                }
                // The first failure is usually a connection that was closed while idle.
                Err(problem) if failures > 0 => self.health.report(Some(problem)),
                Err(_) => {}
            }
            failures += 1;
            sleep(RETRY_BACKOFF.jittered(failures, fastrand::f64())).await;
        }
        self.room = self.room.saturating_sub(batch.len() as u64);
        counters.duplicates.fetch_add(batch.len() as u64 - stored, Relaxed);
        counters.unhandled.fetch_add(received - batch.len() as u64, Relaxed);
        counters.received.fetch_add(received, Relaxed);
        self.subscriber.acknowledge().await.map_err(|error| format!("broker: {error}"))
    }
}

#[derive(Debug, Clone, Copy)]
enum Call<'a> {
    Count(u64),
    Store(&'a [Delivery]),
}

impl Store {
    /// Runs a call, and keeps the connection only if it succeeds.
    async fn call(&mut self, call: Call<'_>) -> Result<u64, String> {
        let run = async {
            let mut connection = match self.connection.take() {
                Some(connection) => connection,
                None => self.database.connect().await?,
            };
            let count = match call {
                Call::Count(limit) => self.queue.count(&mut connection, limit).await?,
                Call::Store(batch) => self.queue.store(&mut connection, batch).await?,
            };
            self.connection = Some(connection);
            Ok::<_, StoreError>(count)
        };
        let result = timeout(DATABASE_TIMEOUT, Box::pin(run)).await;
        let result = result.map_err(|_| format!("database: no response within {DATABASE_TIMEOUT:?}"))?;
        result.map_err(|error| format!("database: {error}"))
    }
}
