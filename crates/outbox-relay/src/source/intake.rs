//! Moves one subscription's messages from the broker to the *local queue*, a table in the consumer's database.
//!
//! Each round waits for room in the queue, receives a batch, stores it and only then acknowledges it. With the batch,
//! the database stores the subscription's position in each partition. It refuses a batch that starts beyond the stored
//! position, because the messages in between would be skipped.
//!
//! - A *survey* reads the subscription's state from the broker, every few seconds.
//! - A *checkpoint* compares a survey or a batch with the stored positions. It records any gap, or has the subscriber
//!   *rewind*, which is to receive again from an earlier position.
//! - A replica that cannot reach its database for some time *withdraws*: it leaves the subscription, so that the broker
//!   delivers to the other replicas.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use outbox_core::{Backoff, Coverage, Delivery, Position, Progress, Subscriber};
use outbox_pg::inbox::HandledType;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::admission::{Counts, Gate};
use super::database::{Batch, Checkpoint, Database, DatabaseError, Insertion};
use super::decoder::Decoded;
use super::error::IntakeError;
use super::room::Room;
use super::stall_check::check_for_stall;
use super::subscription::SubscriptionHealth;
use super::tracker::{AfterSurvey, Next, Schedule, StaleSurvey, SubscriptionNames, Tracker};

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));

/// How often a full queue is counted again.
const FULL_INTERVAL: Duration = Duration::from_millis(250);

/// A queue that has had no room for this long is reported as a problem. Shorter waits are ordinary backpressure.
const FULL_TOO_LONG: Duration = Duration::from_secs(30);

/// A replica that cannot store for this long leaves its share of the subscription to the others.
const OUTAGE_TOO_LONG: Duration = Duration::from_secs(30);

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
    subscriber: Box<dyn Subscriber>,
    /// Decodes messages, and skips those that no handler wants.
    gate: Arc<Gate>,
    database: Box<dyn Database>,
    /// When the current run of failed database calls began.
    failing_since: Option<Instant>,
    /// Whether this replica has left the subscription, until its database works again.
    has_withdrawn: bool,
    /// Estimates how many more events fit into the local queue.
    room: Room,
    /// Decides what a checkpoint does.
    tracker: Tracker,
    /// Decides when a survey is due, and detects stalls.
    schedule: Schedule,
    /// Logs, and holds what readiness, `status` and the metrics show.
    health: Arc<SubscriptionHealth>,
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
            subscriber,
            gate,
            database,
            failing_since: None,
            has_withdrawn: false,
            room: Room::new(max_backlog),
            tracker: Tracker::new(names),
            schedule: Schedule::default(),
            health,
        }
    }

    pub(super) fn gate(&self) -> Arc<Gate> {
        Arc::clone(&self.gate)
    }

    pub(super) fn health(&self) -> Arc<SubscriptionHealth> {
        Arc::clone(&self.health)
    }

    pub(super) fn subscriber_mut(&mut self) -> &mut dyn Subscriber {
        &mut *self.subscriber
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
                    self.health.set_problem(error.to_string());
                    stop.run_until_cancelled(sleep(RETRY_BACKOFF.jittered(failures, fastrand::f64()))).await;
                }
                Err(Interruption::Shutdown) => break,
            }
        }

        if timeout(CLOSE_TIMEOUT, self.subscriber.close()).await.is_err() {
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

    /// Clears the subscription's problem, unless messages have been waiting at the broker for too long.
    async fn update_health_after_success(&mut self, stop: &CancellationToken) {
        let check = check_for_stall(&mut self.schedule.stalls, &mut *self.database, self.room.limit());
        match stop.run_until_cancelled(check).await {
            // A stall is reported, but causes no backoff: one stalled partition must not slow the others down.
            Some(Err(problem)) => self.health.set_problem(problem.to_string()),
            // If shutdown has interrupted the check, the round has still succeeded.
            Some(Ok(())) | None => self.health.clear_problem(),
        }
    }

    /// Waits until this replica may receive, and returns the size of the next batch.
    async fn wait_until_ready(&mut self) -> Result<usize, IntakeError> {
        if let Some(conflict) = self.health.conflict() {
            return Err(IntakeError::Conflict(conflict));
        }

        // Receiving would rejoin the subscription, so a replica that has withdrawn first proves that it can store.
        if self.has_withdrawn {
            self.database.probe().await?;
            self.has_withdrawn = false;
        }

        self.wait_for_room().await?;
        let batch_size = self.room.plan_batch();

        // A consumer that gets no messages should hold no connection.
        self.database.close_if_idle().await;
        Ok(batch_size)
    }

    /// Waits until the local queue has room for an event, and fails if that takes too long. Surveys go on meanwhile.
    async fn wait_for_room(&mut self) -> Result<(), IntakeError> {
        let started = Instant::now();
        self.survey_if_due().await?;

        while self.room.is_used_up() {
            let queued = self.count_queued().await?;
            self.room.record_count(queued);

            // Pause if the queue is full or nearly full. Otherwise it would be counted again after every few events.
            // Handlers only free more places during the pause, so the count is still safe to use after it.
            if self.room.is_nearly_used_up() {
                sleep(FULL_INTERVAL).await;
            }

            if self.room.is_used_up() && started.elapsed() > FULL_TOO_LONG {
                self.on_queue_full_too_long().await;
                return Err(IntakeError::QueueFull { limit: self.room.limit() });
            }

            self.survey_if_due().await?;
        }

        self.health.is_full.store(false, Relaxed);
        Ok(())
    }

    /// Reports the full queue, and returns prefetched messages to the broker, because holding them could reorder them.
    async fn on_queue_full_too_long(&mut self) {
        self.health.is_full.store(true, Relaxed);

        let has_released = self.subscriber.release().await;
        if has_released {
            self.room.record_release();
        }
    }

    /// Counts the events in the local queue, up to its limit.
    async fn count_queued(&mut self) -> Result<u64, DatabaseError> {
        let started = Instant::now();
        match self.database.count_queued(self.room.limit()).await {
            Ok(count) => {
                self.failing_since = None;
                Ok(count)
            }
            Err(error) => {
                self.withdraw_if_outage_lasts(started).await;
                Err(error)
            }
        }
    }

    /// Runs a survey and its checkpoint, if they are due. This finds lost and deleted messages even if no later one
    /// arrives.
    async fn survey_if_due(&mut self) -> Result<(), IntakeError> {
        if !self.schedule.is_survey_due(Instant::now()) {
            return Ok(());
        }

        loop {
            match self.survey_once().await? {
                Next::Continue => return Ok(()),
                Next::Rewind(positions) => return self.rewind_for_lost_commits(&positions).await,
                // Repeat the survey, and make sure that a checkpoint follows it again.
                Next::StaleSurvey => self.schedule.request_survey_and_checkpoint(),
            }
        }
    }

    /// Runs a survey, and then a checkpoint if one is needed.
    async fn survey_once(&mut self) -> Result<Next, DatabaseError> {
        let survey = self.subscriber.progress().await;
        let after_survey = self.schedule.record_survey(survey.as_ref().ok(), Instant::now());
        match survey {
            Ok(progress) => self.record_progress(progress).await,
            Err(error) => self.health.on_failed_survey(&error),
        }

        if after_survey == AfterSurvey::SkipCheckpoint || !self.tracker.has_positions() {
            return Ok(Next::Continue);
        }
        self.checkpoint_tolerating_failure().await
    }

    /// Records a survey's result. After the first one, warns if a database failover could lose events for good.
    async fn record_progress(&mut self, progress: Progress) {
        let is_first = !self.health.has_surveyed();

        // A subscriber that does not implement surveys leaves every field unset, so its `can_rewind` means nothing.
        let implements_surveys = progress.lag.is_some();
        let cannot_rewind = implements_surveys && !progress.can_rewind;

        self.tracker.on_survey(&progress);
        self.health.on_survey(progress);

        if is_first && cannot_rewind && self.database.has_asynchronous_standby().await {
            self.health.warn_that_failover_can_lose_events();
        }
    }

    /// Runs a checkpoint. Its failure is an error only if it makes this replica withdraw.
    async fn checkpoint_tolerating_failure(&mut self) -> Result<Next, DatabaseError> {
        let started = Instant::now();
        match self.checkpoint().await {
            Ok(next) => {
                self.failing_since = None;
                Ok(next)
            }
            Err(error) => {
                let has_withdrawn = self.withdraw_if_outage_lasts(started).await;
                if has_withdrawn {
                    return Err(error);
                }

                // Each batch is checked when it is stored, so receiving can go on. The relay reports a database outage.
                tracing::debug!(error = error.to_string(), "failed to check the positions");
                Ok(Next::Continue)
            }
        }
    }

    /// Compares the last survey or batch with the stored positions, and corrects those.
    async fn checkpoint(&mut self) -> Result<Next, DatabaseError> {
        match self.database.checkpoint(&self.tracker).await? {
            Checkpoint::Committed { proposal, gaps } => {
                self.health.on_checkpoint(&proposal, gaps);

                let next = self.tracker.adopt(proposal);
                let corrected_positions = self.tracker.positions();
                self.schedule.stalls.record_positions(corrected_positions, Instant::now());
                Ok(next)
            }
            Checkpoint::TableUnusable => {
                self.tracker.on_table_unusable();

                let unrecorded_deletions = self.tracker.take_unrecorded_deletions();
                self.health.on_table_unusable(&unrecorded_deletions);
                Ok(Next::Continue)
            }
        }
    }

    /// Rewinds to the stored positions, because the database may have lost the messages after them.
    async fn rewind_for_lost_commits(&mut self, positions: &[(String, Position)]) -> Result<(), IntakeError> {
        self.health.warn_of_rewind(positions);
        self.subscriber.rewind(positions).await.map_err(IntakeError::Broker)
    }

    /// Rewinds to the start of the current batch, so that it is received again after a new survey.
    ///
    /// Returns the error that ends the round, even if rewinding succeeds. Until the survey shows whether the stream or
    /// topic has changed, that is the subscription's problem, and the next round waits for a backoff.
    async fn rewind_for_stale_survey(&mut self, coverage: &Coverage) -> IntakeError {
        self.schedule.request_survey_and_checkpoint();

        let starts: Vec<_> = coverage.spans.iter().map(|span| (span.partition.clone(), span.from)).collect();
        match self.subscriber.rewind(&starts).await {
            Ok(()) => IntakeError::StreamChanged,
            Err(error) => IntakeError::Broker(error),
        }
    }

    /// Receives a batch. If the broker lacks the subscription, the subscriber creates it where the tracker says.
    async fn receive(&mut self, batch_size: usize) -> Result<Vec<Delivery>, IntakeError> {
        // Creating the subscription makes the last survey, which has found none, out of date.
        if self.tracker.is_about_to_create_subscription() {
            self.schedule.request_survey_and_checkpoint();
        }

        // The tracker's start positions are valid for this one call only.
        self.subscriber.set_start(self.tracker.take_start());

        let received = self.subscriber.receive(batch_size).await;
        if received.is_err() {
            // The subscription, or its stream or topic, may be gone.
            self.schedule.request_survey_and_checkpoint();
            self.health.forget_lag();
        }
        received.map_err(IntakeError::Broker)
    }

    /// Stores a batch and then acknowledges it, unless the subscriber must rewind instead.
    async fn store_and_acknowledge(&mut self, deliveries: Vec<Delivery>) -> Result<(), IntakeError> {
        let received = deliveries.len() as u64;
        self.schedule.record_batch(received);

        // The *coverage* has a span for each partition: the range of positions that the batch accounts for.
        let reported_coverage = self.subscriber.coverage();
        let batch = self.decode(deliveries).await?;

        // The database gets a copy whose spans leave out deleted messages, and which identifies each stream or topic.
        let coverage_to_store = match self.tracker.coverage_to_store(&reported_coverage) {
            Ok(coverage) => coverage,
            Err(StaleSurvey) => return Err(self.rewind_for_stale_survey(&reported_coverage).await),
        };

        let new_events = match self.store_with_retries(&batch, &coverage_to_store).await? {
            BatchOutcome::Stored { new_events } => new_events,
            BatchOutcome::Rewind(positions) => return self.rewind_for_lost_commits(&positions).await,
            BatchOutcome::StaleSurvey => return Err(self.rewind_for_stale_survey(&coverage_to_store).await),
        };

        let counts = Counts { received, duplicates: batch.len() - new_events, skipped: received - batch.len() };
        self.record_stored_batch(counts, &reported_coverage);

        self.subscriber.acknowledge().await.map_err(IntakeError::Broker)
    }

    /// Tries to store a batch until that has an outcome. Fails only if this replica withdraws.
    ///
    /// The same batch is retried, because receiving another first could store an aggregate's later events too early.
    async fn store_with_retries(&mut self, batch: &Batch, coverage: &Coverage) -> Result<BatchOutcome, DatabaseError> {
        let mut was_refused = false;
        let mut failures = 0;

        loop {
            let started = Instant::now();
            match self.try_store(batch, coverage, was_refused).await {
                Ok(Attempt::Done(outcome)) => return Ok(outcome),
                // This needs no backoff. The next attempt begins with a checkpoint, which either moves the stored
                // positions to the start of the batch or ends this loop.
                Ok(Attempt::Refused) => was_refused = true,
                Err(error) => {
                    failures += 1;
                    self.back_off_or_withdraw(started, failures, error).await?;
                }
            }
        }
    }

    /// Updates the stall detection, the room and the counters after a batch has been stored.
    fn record_stored_batch(&mut self, counts: Counts, coverage: &Coverage) {
        // An empty batch is no sign that the subscription is making progress.
        if counts.received > 0 {
            self.schedule.stalls.record_stored(&coverage.spans, Instant::now());
        }
        self.room.record_stored(counts.received - counts.skipped);

        self.gate.report_stored(counts);
        self.health.on_stored(counts);
        if self.schedule.is_drained_after(counts.received) {
            self.health.on_drained();
        }
    }

    /// Decodes the messages, and leaves out the events that no version of the consumer handles.
    async fn decode(&mut self, deliveries: Vec<Delivery>) -> Result<Batch, DatabaseError> {
        // The query is unnecessary if this replica itself handles every event of the batch.
        let needs_types = deliveries.iter().any(|delivery| self.gate.needs_types_of_all_versions(delivery));
        let types = if needs_types { self.read_types_of_all_versions().await? } else { Vec::new() };

        let messages = deliveries.into_iter().filter_map(|delivery| self.decode_or_skip(delivery, &types)).collect();
        Ok(Batch::new(messages))
    }

    /// Reads the event types that any version of the consumer handles, with retries.
    async fn read_types_of_all_versions(&mut self) -> Result<Vec<HandledType>, DatabaseError> {
        let mut failures = 0;
        loop {
            let started = Instant::now();
            match self.database.types_of_all_versions(&self.gate).await {
                Ok(types) => return Ok(types),
                Err(error) => {
                    failures += 1;
                    self.back_off_or_withdraw(started, failures, error).await?;
                }
            }
        }
    }

    /// Returns what to store for a message, or `None` to skip it.
    fn decode_or_skip(&self, mut delivery: Delivery, types_of_all_versions: &[HandledType]) -> Option<Decoded> {
        self.gate.set_origin(&mut delivery);

        let decoded = self.gate.decode_or_skip(delivery, types_of_all_versions);
        self.health.mapping_problems.record_message(decoded.as_ref().map(|decoded| &decoded.delivery));
        decoded
    }

    /// Makes one attempt to store a batch. `was_refused` is whether the database has refused an earlier attempt.
    async fn try_store(
        &mut self,
        batch: &Batch,
        coverage: &Coverage,
        was_refused: bool,
    ) -> Result<Attempt, DatabaseError> {
        self.tracker.on_batch(coverage);

        // If the batch was refused, or the broker has deleted messages, some before the batch may be missing. A
        // checkpoint must account for them first.
        if was_refused || self.tracker.has_unrecorded_deletions() {
            match self.checkpoint().await? {
                Next::Continue => {}
                Next::Rewind(positions) => return Ok(Attempt::Done(BatchOutcome::Rewind(positions))),
                Next::StaleSurvey => return Ok(Attempt::Done(BatchOutcome::StaleSurvey)),
            }
        }

        let has_nothing_to_store = batch.len() == 0 && coverage.spans.is_empty();
        if has_nothing_to_store {
            return Ok(Attempt::Done(BatchOutcome::Stored { new_events: 0 }));
        }

        // A batch without events still advances the stored positions. Otherwise, acknowledging its skipped messages
        // would put the broker ahead of them, which looks like a gap.
        match self.database.insert(batch, coverage, &self.health.mapping_problems).await? {
            Insertion::Stored { new_events } => {
                self.failing_since = None;
                self.tracker.on_stored(&coverage.spans);
                Ok(Attempt::Done(BatchOutcome::Stored { new_events }))
            }
            Insertion::Refused => Ok(Attempt::Refused),
        }
    }

    /// Waits before a database call for the current batch is repeated. The call began at `started`, and has now failed
    /// `failures` times.
    ///
    /// Returns `error` if this replica withdraws instead. That discards the batch, so the call must not be repeated.
    async fn back_off_or_withdraw(
        &mut self,
        started: Instant,
        failures: u32,
        error: DatabaseError,
    ) -> Result<(), DatabaseError> {
        // The first failure is not reported, because it is usually a connection that was closed while idle.
        if failures > 1 {
            self.health.set_problem(error.to_string());
        }

        let has_withdrawn = self.withdraw_if_outage_lasts(started).await;
        if has_withdrawn {
            return Err(error);
        }

        sleep(RETRY_BACKOFF.jittered(failures, fastrand::f64())).await;
        Ok(())
    }

    /// Records the failure of a database call that began at `started`, and withdraws if calls have failed for too long.
    /// Returns whether this replica has withdrawn.
    async fn withdraw_if_outage_lasts(&mut self, started: Instant) -> bool {
        let failing_since = self.failing_since.get_or_insert(started);
        if failing_since.elapsed() < OUTAGE_TOO_LONG {
            return false;
        }

        // Restart the timer, so that withdrawing is considered at most once per `OUTAGE_TOO_LONG`.
        self.failing_since = None;

        // If the database works and only this batch fails, it would fail on the other replicas too. Withdrawing
        // would just use up the deliveries that the broker allows for its messages.
        if self.database.probe().await.is_ok() {
            return false;
        }

        // The subscriber declines if the other replicas can receive all messages even while it stays.
        self.has_withdrawn = self.subscriber.withdraw().await;
        if self.has_withdrawn {
            self.health.on_withdrawal();
        }
        self.has_withdrawn
    }
}

/// Why a round has not completed.
enum Interruption {
    Shutdown,
    /// The next round follows after a backoff.
    Failure(IntakeError),
}

/// The result of one attempt to store a batch.
enum Attempt {
    Done(BatchOutcome),
    /// The database stored nothing, because the batch does not continue from the stored positions.
    Refused,
}

/// What has become of a batch.
enum BatchOutcome {
    /// It can be acknowledged. `new_events` excludes duplicates.
    Stored { new_events: u64 },
    /// It was not stored. The database may have lost earlier messages, which must first be received again from these
    /// positions.
    Rewind(Vec<(String, Position)>),
    /// It was not stored, because the stream or topic may have changed since the last survey.
    StaleSurvey,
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
