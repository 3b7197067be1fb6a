//! Moves one subscription's messages from the broker to the local queue.
//!
//! Each round waits for room in the local queue, receives a batch, stores it and only then acknowledges it.
//!
//! Between rounds, a survey is checked against the stored positions. If a batch cannot be stored, the subscriber
//! rewinds.
//!
//! An empty round says nothing about storing or acknowledging, so it does not end the problem of a failed batch.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use outbox_core::{Coverage, Delivery, Position, Subscriber};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::admission::{Counts, Gate};
use super::backpressure::recount_or_time_out;
use super::batch_decoding::decode_batch;
use super::batch_writer::{BatchOutcome, BatchWriter};
use super::database::Database;
use super::endpoints::Endpoints;
use super::error::IntakeError;
use super::retries::RETRY_BACKOFF;
use super::room::Room;
use super::stall_check::check_for_stall;
use super::subscription::SubscriptionHealth;
use super::surveyor::{Surveyor, rewind_to_lost_messages};
use super::tracker::{STALL_TIMEOUT, SubscriptionNames};

/// How long shutdown waits for a receive call, which takes a second if there is no message. If the call were abandoned,
/// the broker would still give it messages, and withhold them from the other replicas until a timeout.
const RECEIVE_GRACE: Duration = Duration::from_secs(2);

/// How long shutdown waits for the current batch to be stored and acknowledged.
const STORE_GRACE: Duration = Duration::from_secs(5);

/// How long shutdown waits for the subscriber to close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Receives from one subscription, a batch at a time.
#[derive(Debug)]
pub(super) struct Intake {
    /// The subscriber, the database and their health.
    endpoints: Endpoints,
    /// Decodes messages, and skips those that the consumer ignores.
    gate: Arc<Gate>,
    /// Estimates how many more events fit into the local queue.
    room: Room,
    /// Runs the surveys, and notices if the subscription makes no progress.
    surveyor: Surveyor,
    /// The last batch with messages, if it was not stored and acknowledged.
    failed_batch: Option<FailedBatch>,
}

impl Intake {
    pub(super) fn new(
        subscriber: Box<dyn Subscriber>,
        gate: Arc<Gate>,
        max_backlog: u64,
        database: Box<dyn Database>,
        names: SubscriptionNames,
        health: Arc<SubscriptionHealth>,
    ) -> Self {
        Self {
            endpoints: Endpoints::new(subscriber, database, health),
            gate,
            room: Room::new(max_backlog),
            surveyor: Surveyor::new(names),
            failed_batch: None,
        }
    }

    pub(super) fn gate(&self) -> Arc<Gate> {
        Arc::clone(&self.gate)
    }

    pub(super) fn health(&self) -> Arc<SubscriptionHealth> {
        Arc::clone(&self.endpoints.health)
    }

    pub(super) fn subscriber_mut(&mut self) -> &mut dyn Subscriber {
        &mut *self.endpoints.subscriber
    }

    /// Runs until `stop`. Whatever was not acknowledged by then is delivered again.
    pub(super) async fn run(mut self, stop: &CancellationToken) {
        let mut failures = 0;
        loop {
            // The round's future is large, so it is kept on the heap.
            match Box::pin(self.round(stop)).await {
                Ok(()) => {
                    failures = 0;
                    self.update_health_after_success(stop).await;
                }
                Err(Interruption::Failure(error)) => {
                    failures += 1;
                    self.endpoints.health.set_problem(error.to_string());
                    stop.run_until_cancelled(sleep(RETRY_BACKOFF.jittered(failures, fastrand::f64()))).await;
                }
                Err(Interruption::Shutdown) => break,
            }
        }

        if timeout(CLOSE_TIMEOUT, self.endpoints.subscriber.close()).await.is_err() {
            tracing::warn!("the subscriber did not close within {CLOSE_TIMEOUT:?}");
        }
    }

    /// Receives, stores and acknowledges one batch.
    async fn round(&mut self, stop: &CancellationToken) -> Result<(), Interruption> {
        let batch_size = match stop.run_until_cancelled(self.wait_until_ready()).await {
            Some(ready) => ready.map_err(Interruption::Failure)?,
            None => return Err(Interruption::Shutdown),
        };

        let deliveries = with_grace(stop, RECEIVE_GRACE, self.receive(batch_size)).await?;
        let has_messages = !deliveries.is_empty();
        let result = with_grace(stop, STORE_GRACE, self.store_and_acknowledge(deliveries)).await;

        if has_messages && let Err(Interruption::Failure(error)) = &result {
            self.failed_batch = Some(FailedBatch { problem: error.to_string(), at: Instant::now() });
            // Only a later survey can show that the batch no longer waits.
            self.endpoints.health.forget_lag();
        }
        result
    }

    /// Waits until this replica may receive, and returns the size of the next batch.
    async fn wait_until_ready(&mut self) -> Result<usize, IntakeError> {
        // Do not receive while another consumer has the subscription or the schema, or has left events behind.
        if let Some(conflict) = self.endpoints.health.conflict() {
            return Err(IntakeError::Conflict(conflict));
        }

        // Receiving joins the subscription, so a new or withdrawn replica must first show that it can store.
        if self.endpoints.has_withdrawn() {
            self.endpoints.probe_database_to_rejoin().await?;
        }

        self.survey_and_wait_for_room().await?;
        let batch_size = self.room.plan_batch();

        // A consumer that gets no messages should hold no connection.
        self.endpoints.database.close_if_idle().await;
        Ok(batch_size)
    }

    /// Runs the surveys that fall due, until the local queue has room for an event. Fails if that takes too long.
    async fn survey_and_wait_for_room(&mut self) -> Result<(), IntakeError> {
        // The time that the surveys take counts towards the deadline.
        let waiting_since = Instant::now();
        self.surveyor.survey_if_due(&mut self.endpoints).await?;

        while self.room.is_used_up() {
            recount_or_time_out(&mut self.room, &mut self.endpoints, waiting_since).await?;
            self.surveyor.survey_if_due(&mut self.endpoints).await?;
        }

        self.endpoints.health.is_full.store(false, Relaxed);
        Ok(())
    }

    /// Receives a batch. If the broker lacks the subscription, the subscriber may create it first.
    async fn receive(&mut self, batch_size: usize) -> Result<Vec<Delivery>, IntakeError> {
        let start_if_missing = self.surveyor.take_creation_policy();
        self.endpoints.subscriber.set_start(start_if_missing);

        let received = self.endpoints.subscriber.receive(batch_size).await;
        if received.is_err() {
            // The subscription, or its stream or topic, may be gone.
            self.surveyor.request_survey();
            self.endpoints.health.forget_lag();
        }
        received.map_err(IntakeError::Broker)
    }

    /// Stores a batch and then acknowledges it, unless the subscriber must rewind instead.
    async fn store_and_acknowledge(&mut self, deliveries: Vec<Delivery>) -> Result<(), IntakeError> {
        let received = deliveries.len() as u64;
        self.surveyor.record_received(received);

        let coverage = self.endpoints.subscriber.coverage();
        let batch = decode_batch(deliveries, &self.gate, &mut self.endpoints).await?;

        let mut writer = BatchWriter { endpoints: &mut self.endpoints, surveyor: &mut self.surveyor };
        match writer.store(&batch, &coverage).await? {
            BatchOutcome::Stored { new_events } => {
                // The batch has only the messages that a handler wants. Those that are not new are duplicates.
                let wanted = batch.len();
                let counts = Counts { received, duplicates: wanted - new_events, skipped: received - wanted };
                self.room.reduce_by(wanted);
                self.report_stored_batch(counts, &coverage);

                self.endpoints.subscriber.acknowledge().await.map_err(IntakeError::Broker)?;
                if received > 0 {
                    self.failed_batch = None;
                }
                Ok(())
            }
            BatchOutcome::EarlierMessagesLost(positions) => {
                rewind_to_lost_messages(&mut self.endpoints, &positions).await
            }
            BatchOutcome::StreamMayHaveChanged { batch_start } => self.rewind_to_survey_again(&batch_start).await,
        }
    }

    /// Gives up a batch whose stream may have been recreated. This always fails the round, so that operators see a
    /// problem and the next survey follows after a backoff.
    async fn rewind_to_survey_again(&mut self, batch_start: &[(String, Position)]) -> Result<(), IntakeError> {
        self.surveyor.request_survey();
        self.endpoints.subscriber.rewind(batch_start).await.map_err(IntakeError::Broker)?;
        Err(IntakeError::StreamChanged)
    }

    /// Updates the stall detection, the counters and the health after a batch has been stored.
    fn report_stored_batch(&mut self, counts: Counts, coverage: &Coverage) {
        // An empty batch is no sign that the subscription is making progress.
        if counts.received > 0 {
            self.surveyor.record_progress(&coverage.spans);
        }

        self.gate.report_stored(counts);
        self.endpoints.health.add_to_counters(counts);

        if self.surveyor.is_drained_after(counts.received) {
            self.endpoints.health.on_drained();
        }
    }

    /// Clears the subscription's problem, unless a batch has failed or the subscription has stalled.
    async fn update_health_after_success(&mut self, stop: &CancellationToken) {
        if let Some(failed) = &self.failed_batch {
            if failed.may_be_waiting(self.endpoints.health.tracking_state().lag) {
                self.endpoints.health.set_problem(failed.problem.clone());
                return;
            }
            self.failed_batch = None;
        }

        let check = check_for_stall(self.surveyor.stall_detector(), &mut *self.endpoints.database, self.room.limit());

        match stop.run_until_cancelled(check).await {
            // A stall is reported, but causes no backoff: one stalled partition must not slow the others down.
            Some(Err(problem)) => self.endpoints.health.set_problem(problem.to_string()),
            // If shutdown has interrupted the check, the round has still succeeded.
            Some(Ok(())) | None => self.endpoints.health.clear_problem(),
        }
    }
}

#[derive(Debug)]
struct FailedBatch {
    problem: String,
    at: Instant,
}

impl FailedBatch {
    /// Whether its messages may still wait at the broker. If another replica has taken them, this one may get no batch
    /// with which to prove itself.
    fn may_be_waiting(&self, lag: Option<u64>) -> bool {
        // A message that waits is delivered again, and renews the failure. After this long without one, the stall check
        // tells a stuck subscription from one that other replicas serve. That needs the lag, which may never be known.
        lag != Some(0) && self.at.elapsed() < STALL_TIMEOUT
    }
}

/// Why a round has not completed.
enum Interruption {
    Shutdown,
    /// The next round follows after a backoff.
    Failure(IntakeError),
}

/// Runs `call`, but gives up once `grace` has passed since `stop` was cancelled.
async fn with_grace<T>(
    stop: &CancellationToken,
    grace: Duration,
    call: impl Future<Output = Result<T, IntakeError>>,
) -> Result<T, Interruption> {
    let expiry = async {
        stop.cancelled().await;
        sleep(grace).await;
    };

    tokio::select! {
        // A call that has completed wins, even if the grace period has passed too.
        biased;
        result = call => result.map_err(Interruption::Failure),
        () = expiry => Err(Interruption::Shutdown),
    }
}
