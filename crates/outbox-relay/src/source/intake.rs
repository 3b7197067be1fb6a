//! Moves one subscription's messages from the broker to the *local queue*, a table in the consumer's database.
//!
//! Each *round* waits for room in the queue, receives a batch, stores it and only then acknowledges it.
//!
//! Between rounds, a *survey* reads the subscription's state from the broker, and a *checkpoint* compares that with the
//! positions up to which the database has stored each partition. If a batch cannot be stored, the subscriber *rewinds*:
//! it receives again from an earlier position.

use std::sync::Arc;
use std::time::Duration;

use outbox_core::{Coverage, Delivery, Subscriber};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::admission::{Counts, Gate};
use super::backpressure::RoomWait;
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
use super::tracker::SubscriptionNames;

/// How long shutdown waits for a receive call, which takes a second if there is no message. The broker would otherwise
/// give messages to the abandoned request, and withhold them from the other replicas until a timeout.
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
    /// Decodes messages, and skips those that no handler wants.
    gate: Arc<Gate>,
    /// Estimates how many more events fit into the local queue.
    room: Room,
    /// Runs the surveys and checkpoints.
    surveyor: Surveyor,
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
        with_grace(stop, STORE_GRACE, self.store_and_acknowledge(deliveries)).await
    }

    /// Waits until this replica may receive, and returns the size of the next batch.
    async fn wait_until_ready(&mut self) -> Result<usize, IntakeError> {
        if let Some(conflict) = self.endpoints.health.conflict() {
            return Err(IntakeError::Conflict(conflict));
        }

        // A replica withdraws from the subscription during a long database outage. Receiving would rejoin it, so the
        // replica must first prove that it can store.
        if self.endpoints.has_withdrawn() {
            self.endpoints.end_withdrawal().await?;
        }

        self.survey_and_wait_for_room().await?;
        let batch_size = self.room.plan_batch();

        // A consumer that gets no messages should hold no connection.
        self.endpoints.database.close_if_idle().await;
        Ok(batch_size)
    }

    /// Runs the surveys that fall due, until the local queue has room for an event. Fails if that takes too long.
    async fn survey_and_wait_for_room(&mut self) -> Result<(), IntakeError> {
        let wait = RoomWait::start();
        self.surveyor.survey_if_due(&mut self.endpoints).await?;

        while self.room.is_used_up() {
            wait.look_for_room(&mut self.room, &mut self.endpoints).await?;
            self.surveyor.survey_if_due(&mut self.endpoints).await?;
        }

        wait.finish(&self.endpoints);
        Ok(())
    }

    /// Receives a batch. If the broker lacks the subscription, the subscriber creates it where the last checkpoint
    /// says.
    async fn receive(&mut self, batch_size: usize) -> Result<Vec<Delivery>, IntakeError> {
        let Surveyor { tracker, schedule } = &mut self.surveyor;

        // Creating the subscription makes the last survey, which has found none, out of date.
        if tracker.is_about_to_create_subscription() {
            schedule.request_survey_and_checkpoint();
        }

        // The start positions are valid for this one call only.
        self.endpoints.subscriber.set_start(tracker.take_start());

        let received = self.endpoints.subscriber.receive(batch_size).await;
        if received.is_err() {
            // The subscription, or its stream or topic, may be gone.
            schedule.request_survey_and_checkpoint();
            self.endpoints.health.forget_lag();
        }
        received.map_err(IntakeError::Broker)
    }

    /// Stores a batch and then acknowledges it, unless the subscriber must rewind instead.
    async fn store_and_acknowledge(&mut self, deliveries: Vec<Delivery>) -> Result<(), IntakeError> {
        let received = deliveries.len() as u64;
        self.surveyor.schedule.record_batch(received);

        // The *coverage* is the range of positions that the batch accounts for, in each partition.
        let coverage = self.endpoints.subscriber.coverage();
        let batch = decode_batch(deliveries, &self.gate, &mut self.endpoints).await?;

        let mut writer = BatchWriter { endpoints: &mut self.endpoints, surveyor: &mut self.surveyor };
        match writer.store(&batch, &coverage).await? {
            BatchOutcome::Stored { new_events } => {
                let counts = Counts { received, duplicates: batch.len() - new_events, skipped: received - batch.len() };
                self.record_stored_batch(counts, &coverage);

                self.endpoints.subscriber.acknowledge().await.map_err(IntakeError::Broker)
            }
            BatchOutcome::EarlierMessagesLost(positions) => {
                rewind_to_lost_messages(&mut self.endpoints, &positions).await
            }
            BatchOutcome::StreamMayHaveChanged { batch_start } => {
                self.surveyor.schedule.request_survey_and_checkpoint();
                self.endpoints.subscriber.rewind(&batch_start).await.map_err(IntakeError::Broker)?;

                // Fail the round, so that the doubt shows as a problem and the survey follows after a backoff.
                Err(IntakeError::StreamChanged)
            }
        }
    }

    /// Updates the stall detection, the room and the counters after a batch has been stored.
    fn record_stored_batch(&mut self, counts: Counts, coverage: &Coverage) {
        // An empty batch is no sign that the subscription is making progress.
        if counts.received > 0 {
            self.surveyor.schedule.stalls.record_stored(&coverage.spans, Instant::now());
        }
        self.room.record_stored(counts.received - counts.skipped);

        self.gate.report_stored(counts);
        self.endpoints.health.on_stored(counts);
        if self.surveyor.schedule.is_drained_after(counts.received) {
            self.endpoints.health.on_drained();
        }
    }

    /// Clears the subscription's problem, unless it has *stalled*: messages have waited at the broker for too long.
    async fn update_health_after_success(&mut self, stop: &CancellationToken) {
        let stalls = &mut self.surveyor.schedule.stalls;
        let check = check_for_stall(stalls, &mut *self.endpoints.database, self.room.limit());

        match stop.run_until_cancelled(check).await {
            // A stall is reported, but causes no backoff: one stalled partition must not slow the others down.
            Some(Err(problem)) => self.endpoints.health.set_problem(problem.to_string()),
            // If shutdown has interrupted the check, the round has still succeeded.
            Some(Ok(())) | None => self.endpoints.health.clear_problem(),
        }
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
