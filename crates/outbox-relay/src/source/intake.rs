//! Moves messages from the broker to the local queue: receive, store, acknowledge.

use std::sync::Arc;
use std::time::Duration;

use outbox_core::{Backoff, Delivery, Position, Subscriber};
use outbox_pg::inbox::HandledType;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::admission::{Counts, Gate};
use super::decoder::Decoded;
use super::store::{Batch, Store, Stored};
use super::subscription::Subscription;
use super::tracker::Tracker;

const BATCH: u64 = 500;
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));

/// How often a full queue is counted again.
const FULL_INTERVAL: Duration = Duration::from_millis(250);

/// A queue that has had no room for this long is reported as a problem. Shorter waits are ordinary backpressure.
const FULL_TOO_LONG: Duration = Duration::from_secs(30);

/// How long shutdown waits for a receive call, which takes a second if there is no message. The broker would otherwise
/// give messages to the abandoned request, and withhold them from the other replicas until a timeout.
const RECEIVE_GRACE: Duration = Duration::from_secs(2);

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
    tracker: Tracker,
    survey_started_at: Instant,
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
        Self {
            subscriber,
            gate,
            max_backlog,
            room: 0,
            store,
            tracker: Tracker::default(),
            survey_started_at: Instant::now(),
            health,
        }
    }

    pub(super) fn subscriber_mut(&mut self) -> &mut dyn Subscriber {
        &mut *self.subscriber
    }

    /// Runs until `stop`. Whatever was not acknowledged by then is delivered again.
    pub(super) async fn run(mut self, stop: &CancellationToken) {
        let mut failures = 0;
        while let Some(result) = Box::pin(self.step(stop)).await {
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

    /// Moves one batch. Returns `None` on shutdown.
    async fn step(&mut self, stop: &CancellationToken) -> Option<Result<(), String>> {
        let max = match stop.run_until_cancelled(self.prepare()).await? {
            Ok(max) => max,
            Err(problem) => return Some(Err(problem)),
        };
        match with_grace(stop, RECEIVE_GRACE, self.subscriber.receive(max)).await? {
            Ok(batch) => with_grace(stop, CLOSE_TIMEOUT, self.accept(batch)).await,
            Err(error) => {
                self.tracker.on_broker_failure();
                self.health.forget_lag();
                Some(Err(format!("broker: {error}")))
            }
        }
    }

    /// Waits for room in the local queue, and returns the size of the next batch.
    async fn prepare(&mut self) -> Result<usize, String> {
        if let Some(conflict) = self.health.conflict() {
            return Err(conflict);
        }
        let started = Instant::now();
        self.survey().await?;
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
            self.survey().await?;
        }
        self.store.close_if_idle().await;
        Ok(usize::try_from(self.room.min(BATCH)).unwrap_or(1))
    }

    /// If that is due, reads the subscription's state and compares it with the stored positions. This finds lost and
    /// deleted messages even if no later one arrives.
    async fn survey(&mut self) -> Result<(), String> {
        if self.tracker.is_survey_due(Instant::now()) {
            self.survey_started_at = Instant::now();
            let progress = self.subscriber.progress().await;
            self.tracker.on_survey(progress.as_ref().ok(), Instant::now());
            if self.health.on_progress(progress) && self.store.has_asynchronous_standby().await {
                self.health.warn_of_failover();
            }
        }
        if !self.tracker.is_checkpoint_due(Instant::now()) {
            return Ok(());
        }
        let checkpoint = self.store.checkpoint(&self.tracker.unsaved(), self.survey_started_at).await;
        self.tracker.on_checkpoint(checkpoint.is_ok(), Instant::now());
        // Each batch is checked when it is stored, so receiving can go on. The relay reports a database outage.
        let Ok(checkpoint) = checkpoint.inspect_err(|error| tracing::debug!(error, "failed to check the positions"))
        else {
            return Ok(());
        };
        self.health.on_checkpoint(checkpoint.gaps);
        self.rewind(&checkpoint.missing).await
    }

    async fn rewind(&mut self, positions: &[(String, Position)]) -> Result<(), String> {
        if positions.is_empty() {
            return Ok(());
        }
        self.health.on_rewind(positions);
        self.subscriber.rewind(positions).await.map_err(|error| format!("broker: {error}"))
    }

    /// Stores a batch, however long that takes, and then acknowledges it. Receiving anything else first could store an
    /// aggregate's later events before these.
    async fn accept(&mut self, batch: Vec<Delivery>) -> Result<(), String> {
        let received = batch.len() as u64;
        let coverage = self.subscriber.coverage();
        let is_drained = self.tracker.on_batch(received, coverage);
        let mut failures = 0;
        // The batch's positions would hide a gap before it.
        while let Some(deletions) = self.tracker.deletions() {
            match self.store.checkpoint(&deletions, self.survey_started_at).await {
                Ok(checkpoint) => {
                    self.tracker.on_deletions_saved();
                    self.health.on_checkpoint(checkpoint.gaps);
                }
                Err(problem) => back_off(&self.health, &mut failures, problem).await,
            }
        }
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
            let spans = self.tracker.take_spans();
            stored = loop {
                match self.store.insert(&batch, &spans, &self.health.misfits).await {
                    Ok(Stored::Events(count)) => break count,
                    Ok(Stored::Missing(positions)) => return self.rewind(&positions).await,
                    Err(problem) => back_off(&self.health, &mut failures, problem).await,
                }
            };
        }
        self.room = self.room.saturating_sub(admitted);
        let counts = Counts { received, duplicates: admitted - stored, skipped: received - admitted };
        if let Some(admission) = &self.gate.admission {
            admission.on_stored(counts);
        }
        self.health.count(counts, is_drained);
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

/// Runs `call` until `grace` after `stop`.
async fn with_grace<T>(stop: &CancellationToken, grace: Duration, call: impl Future<Output = T>) -> Option<T> {
    tokio::select! {
        output = call => Some(output),
        () = async { stop.cancelled().await; sleep(grace).await } => None,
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
