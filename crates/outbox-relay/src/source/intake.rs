//! Moves messages from the broker to the local queue: receive, store, acknowledge.

use std::sync::Arc;
use std::time::Duration;

use outbox_core::{Backoff, Delivery, Subscriber};
use outbox_pg::inbox::HandledType;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::admission::{Counts, Gate};
use super::decoder::Decoded;
use super::store::{Batch, Store};
use super::subscription::Subscription;

const BATCH: u64 = 500;
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));

/// How often a full queue is counted again.
const FULL_INTERVAL: Duration = Duration::from_millis(250);

/// A queue that has had no room for this long is reported as a problem. Shorter waits are ordinary backpressure.
const FULL_TOO_LONG: Duration = Duration::from_secs(30);

/// How long shutdown waits for the current batch to be acknowledged, and for the subscriber to close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct Intake {
    subscriber: Box<dyn Subscriber>,
    gate: Arc<Gate>,
    max_backlog: u64,
    /// How many more events fit, as of the last count. Handling only ever adds to it.
    room: u64,
    store: Store,
    health: Arc<Subscription>,
}

impl Intake {
    pub(super) fn new(
        subscriber: Box<dyn Subscriber>,
        gate: Arc<Gate>,
        max_backlog: u64,
        store: Store,
        health: Arc<Subscription>,
    ) -> Self {
        Self { subscriber, gate, max_backlog, room: 0, store, health }
    }

    pub(super) fn subscriber_mut(&mut self) -> &mut dyn Subscriber {
        &mut *self.subscriber
    }

    /// Runs until `stop`. Whatever was not acknowledged by then is delivered again.
    pub(super) async fn run(mut self, stop: &CancellationToken) {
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
        if let Some(conflict) = self.health.conflict() {
            return Err(conflict);
        }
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
        self.store.close_if_idle().await;
        let max = usize::try_from(self.room.min(BATCH)).unwrap_or(1);
        self.subscriber.receive(max).await.map_err(|error| format!("broker: {error}"))
    }

    /// Stores a batch, however long that takes, and then acknowledges it. Receiving anything else first could store an
    /// aggregate's later events before these.
    async fn accept(&mut self, batch: Vec<Delivery>) -> Result<(), String> {
        let received = batch.len() as u64;
        let mut failures = 0;
        let mut recorded = Vec::new();
        if batch.iter().any(|delivery| self.gate.needs_record(delivery)) {
            recorded = loop {
                match self.store.recorded(&self.gate).await {
                    Ok(types) => break types,
                    Err(problem) => back_off(&self.health, &mut failures, problem).await,
                }
            };
        }
        let batch = Batch::new(batch.into_iter().filter_map(|delivery| self.admit(delivery, &recorded)).collect());
        let admitted = batch.len();
        let mut stored = 0;
        if admitted > 0 {
            stored = loop {
                match self.store.insert(&batch, &self.health.misfits).await {
                    Ok(count) => break count,
                    Err(problem) => back_off(&self.health, &mut failures, problem).await,
                }
            };
        }
        self.room = self.room.saturating_sub(admitted);
        let counts = Counts { received, duplicates: admitted - stored, skipped: received - admitted };
        if let Some(admission) = &self.gate.admission {
            admission.on_stored(counts);
        }
        self.health.count(counts);
        self.subscriber.acknowledge().await.map_err(|error| format!("broker: {error}"))
    }

    fn admit(&self, mut delivery: Delivery, recorded: &[HandledType]) -> Option<Decoded> {
        if let Delivery::Undecodable(message) = &mut delivery {
            message.origin.subscription.clone_from(&self.gate.decoder.subscription);
        }
        let decoded = self.gate.admit(delivery, recorded);
        self.health.misfits.on_message(decoded.as_ref().map(|decoded| &decoded.delivery));
        decoded
    }
}

async fn back_off(health: &Subscription, failures: &mut u32, problem: String) {
    // The first failure is usually a connection that was closed while idle.
    if *failures > 0 {
        health.report(Some(problem));
    }
    *failures += 1;
    sleep(RETRY_BACKOFF.jittered(*failures, fastrand::f64())).await;
}
