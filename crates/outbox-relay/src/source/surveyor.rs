//! Checks a subscription against the positions that the database has stored for it, so that no loss goes unnoticed.
//!
//! A survey runs every few seconds. A checkpoint may find that the database has lost messages, and the subscriber then
//! rewinds. It may also find that the survey is stale: the stream, the topic or the database server may have changed
//! since, so nothing can be decided without a new one.

use outbox_core::{Position, Progress, Span, Start};
use tokio::time::Instant;

use super::database::{Checkpoint, DatabaseError};
use super::endpoints::Endpoints;
use super::error::IntakeError;
use super::tracker::{AfterCheckpoint, AfterSurvey, Schedule, StallDetector, SubscriptionNames, Tracker};

/// Surveys are part of the intake, and log under its name.
const LOG_TARGET: &str = "outbox_relay::source::intake";

/// Runs the surveys and checkpoints of one subscription. It does the I/O for its two fields, which make the decisions.
#[derive(Debug)]
pub(super) struct Surveyor {
    /// Decides what a checkpoint does.
    pub(super) tracker: Tracker,
    /// Decides when a survey is due, and notices if messages wait at the broker for too long.
    pub(super) schedule: Schedule,
}

impl Surveyor {
    pub(super) fn new(names: SubscriptionNames) -> Self {
        Self { tracker: Tracker::new(names), schedule: Schedule::default() }
    }

    /// Makes a survey and its checkpoint due now.
    pub(super) fn request_survey(&mut self) {
        self.schedule.request_survey_and_checkpoint();
    }

    /// Returns whether and where one receive call may create the subscription, if it is missing at the broker.
    pub(super) fn take_creation_policy(&mut self) -> Start {
        // The last survey has found no subscription, so it will be out of date once that is created.
        if self.tracker.is_about_to_create_subscription() {
            self.request_survey();
        }
        self.tracker.take_creation_policy()
    }

    /// Records the size of a received batch, on which the time of the next survey depends.
    pub(super) fn record_received(&mut self, messages: u64) {
        self.schedule.record_batch(messages);
    }

    /// Records that the partitions of these stored spans have not stalled.
    pub(super) fn record_progress(&mut self, spans: &[Span]) {
        self.schedule.stalls.record_stored(spans, Instant::now());
    }

    /// Whether a batch of this size shows that no message is left at the broker.
    pub(super) fn is_drained_after(&self, messages: u64) -> bool {
        self.schedule.is_drained_after(messages)
    }

    pub(super) const fn stall_detector(&mut self) -> &mut StallDetector {
        &mut self.schedule.stalls
    }

    /// Runs a survey and its checkpoint if they are due, and rewinds if necessary. This finds lost and deleted messages
    /// even if no later one arrives.
    pub(super) async fn survey_if_due(&mut self, endpoints: &mut Endpoints) -> Result<(), IntakeError> {
        if !self.schedule.is_survey_due(Instant::now()) {
            return Ok(());
        }

        loop {
            let after_survey = self.survey(endpoints).await;
            let needs_checkpoint = after_survey == AfterSurvey::RunCheckpoint && self.tracker.has_positions();
            if !needs_checkpoint {
                return Ok(());
            }

            match self.checkpoint_tolerating_failure(endpoints).await? {
                AfterCheckpoint::Continue => return Ok(()),
                AfterCheckpoint::Rewind(positions) => return rewind_to_lost_messages(endpoints, &positions).await,
                // Start again. The checkpoint has refreshed the tracker's copy of the positions, so the next survey is
                // stale only if something changes once more in the meantime.
                AfterCheckpoint::StaleSurvey => self.schedule.request_survey_and_checkpoint(),
            }
        }
    }

    /// Runs a survey, and returns whether the schedule wants a checkpoint after it.
    async fn survey(&mut self, endpoints: &mut Endpoints) -> AfterSurvey {
        match endpoints.subscriber.progress().await {
            Ok(survey) => {
                let after_survey = self.schedule.record_survey(Some(&survey), Instant::now());
                self.tracker.on_survey(&survey);
                report_survey(endpoints, survey).await;
                after_survey
            }
            Err(error) => {
                self.schedule.record_survey(None, Instant::now());
                endpoints.health.on_failed_survey(&error);
                AfterSurvey::SkipCheckpoint
            }
        }
    }

    /// Runs a checkpoint. Its failure is an error only if the outage makes this replica leave the subscription.
    async fn checkpoint_tolerating_failure(
        &mut self,
        endpoints: &mut Endpoints,
    ) -> Result<AfterCheckpoint, DatabaseError> {
        let started = Instant::now();
        match self.checkpoint(endpoints).await {
            Ok(after_checkpoint) => {
                endpoints.on_database_success();
                Ok(after_checkpoint)
            }
            Err(error) => {
                endpoints.on_database_failure(started).await;
                if endpoints.has_withdrawn() {
                    return Err(error);
                }

                // Each batch is checked when it is stored, so receiving can go on. The relay reports a database outage.
                tracing::debug!(target: LOG_TARGET, error = error.to_string(), "failed to check the positions");
                Ok(AfterCheckpoint::Continue)
            }
        }
    }

    /// Runs a checkpoint for the survey or batch that the tracker was last told of.
    pub(super) async fn checkpoint(&mut self, endpoints: &mut Endpoints) -> Result<AfterCheckpoint, DatabaseError> {
        let Checkpoint { proposal, gaps } = endpoints.database.checkpoint(&self.tracker).await?;
        endpoints.health.on_checkpoint(&proposal, gaps);

        let after_checkpoint = self.tracker.adopt(proposal);
        let corrected_positions = self.tracker.positions();
        self.schedule.stalls.record_positions(corrected_positions, Instant::now());
        Ok(after_checkpoint)
    }
}

/// Rewinds to the stored `positions`, because the database may have lost the messages after them.
pub(super) async fn rewind_to_lost_messages(
    endpoints: &mut Endpoints,
    positions: &[(String, Position)],
) -> Result<(), IntakeError> {
    endpoints.health.warn_of_rewind(positions);
    endpoints.subscriber.rewind(positions).await.map_err(IntakeError::Broker)
}

/// Shows a survey in the health. After the first one, warns if a database failover could lose events for good.
async fn report_survey(endpoints: &mut Endpoints, survey: Progress) {
    let is_first = !endpoints.health.has_surveyed();

    // A subscriber that does not implement surveys leaves every field unset, so its `can_rewind` means nothing.
    let implements_surveys = survey.lag.is_some();
    let cannot_rewind = implements_surveys && !survey.can_rewind;

    endpoints.health.on_survey(survey);

    if is_first && cannot_rewind && endpoints.database.has_asynchronous_standby().await {
        endpoints.health.warn_that_failover_can_lose_events();
    }
}
