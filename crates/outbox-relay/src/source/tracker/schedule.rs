//! Decides when a subscription's next survey and checkpoint are due. No I/O.
//!
//! A subscriber on standby leaves all messages to another replica for now.

use std::time::Duration;

use outbox_core::Progress;
use tokio::time::Instant;

use super::stall::StallDetector;

/// The usual interval between surveys, and that between a standby's checkpoints.
const INTERVAL: Duration = Duration::from_secs(10);

/// The interval between surveys while the last one is likely to be out of date soon.
const SHORT_INTERVAL: Duration = Duration::from_secs(1);

/// The timers of one subscription. The caller passes in the time.
#[derive(Debug, Default)]
pub(in crate::source) struct Schedule {
    /// `None` makes a survey due.
    last_survey_at: Option<Instant>,
    /// `None` makes a checkpoint due after the next survey.
    last_checkpoint_at: Option<Instant>,
    /// As of the last survey.
    lag: Option<u64>,
    /// As of the last survey.
    is_standby: bool,
    activity: Activity,
    /// Times how long messages wait at the broker.
    pub(in crate::source) stalls: StallDetector,
}

impl Schedule {
    pub(in crate::source) fn is_survey_due(&self, now: Instant) -> bool {
        // A standby may take over at any time, and a replica that has caught up should not go on reporting a lag.
        let is_lag_outdated = self.activity == Activity::CaughtUp && self.has_lag();
        let interval = if self.is_standby || is_lag_outdated { SHORT_INTERVAL } else { INTERVAL };
        self.last_survey_at.is_none_or(|at| now - at >= interval)
    }

    /// Makes a survey due at once, with a checkpoint after it.
    pub(in crate::source) const fn request_survey_and_checkpoint(&mut self) {
        self.last_survey_at = None;
        self.last_checkpoint_at = None;
    }

    /// Records a survey, or with `None` its failure.
    pub(in crate::source) fn record_survey(&mut self, survey: Option<&Progress>, now: Instant) -> AfterSurvey {
        let was_standby = self.is_standby;
        self.last_survey_at = Some(now);
        self.activity = Activity::None;
        self.is_standby = survey.is_some_and(|survey| survey.is_standby);
        self.lag = survey.and_then(|survey| survey.lag);

        let Some(survey) = survey else { return AfterSurvey::SkipCheckpoint };
        self.stalls.record_survey(survey, now);

        // A standby is surveyed every second, which is too often to involve the database each time.
        let stays_standby = was_standby && self.is_standby;
        if stays_standby && self.last_checkpoint_at.is_some_and(|at| now - at < INTERVAL) {
            return AfterSurvey::SkipCheckpoint;
        }

        self.last_checkpoint_at = Some(now);
        AfterSurvey::RunCheckpoint
    }

    /// Records the size of a received batch.
    pub(in crate::source) fn record_batch(&mut self, messages: u64) {
        if messages > 0 {
            self.activity = Activity::Receiving;
        } else if self.activity == Activity::Receiving {
            self.activity = Activity::CaughtUp;
        }
    }

    /// Whether a batch of this size shows that no message is left at the broker.
    pub(in crate::source) fn is_drained_after(&self, messages: u64) -> bool {
        // A standby gets empty batches even while messages wait.
        let leaves_messages_to_others = self.is_standby && self.has_lag();
        messages == 0 && !leaves_messages_to_others
    }

    fn has_lag(&self) -> bool {
        self.lag.is_some_and(|lag| lag > 0)
    }
}

/// Whether a checkpoint follows a survey.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::source) enum AfterSurvey {
    RunCheckpoint,
    SkipCheckpoint,
}

/// What has happened since the last survey.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Activity {
    /// No message has arrived.
    #[default]
    None,
    /// The last batch had messages.
    Receiving,
    /// Messages arrived, and then there was none.
    CaughtUp,
}

#[cfg(test)]
mod tests {
    use outbox_core::{Cursor, Log, Position, Span};

    use super::super::{STALL_TIMEOUT, Stall};
    use super::*;

    fn standby(lag: u64) -> Progress {
        let mut progress = Progress::default();
        progress.is_standby = true;
        progress.lag = Some(lag);
        progress
    }

    #[test]
    fn standby_is_surveyed_often_but_checked_rarely_and_is_not_drained_while_messages_wait() {
        let (mut schedule, start) = (Schedule::default(), Instant::now());
        let mut checkpoints = 0;
        for now in (0..=10).map(|second| start + Duration::from_secs(second)) {
            assert!(schedule.is_survey_due(now));
            checkpoints += u8::from(schedule.record_survey(Some(&standby(3)), now) == AfterSurvey::RunCheckpoint);
            schedule.record_batch(0);
            assert!(!schedule.is_drained_after(0));
        }
        assert_eq!(checkpoints, 2);
    }

    #[test]
    fn waiting_messages_are_a_stall_until_any_replica_receives_or_they_are_gone() {
        let start = Instant::now();
        let endings: [fn(&mut Schedule); 3] = [
            |schedule| schedule.stalls.record_stored(&[], Instant::now()),
            |schedule| schedule.stalls.record_positions([(String::new(), Position::new(4))].into(), Instant::now()),
            |schedule| {
                let next = schedule.record_survey(Some(&standby(0)), Instant::now() + STALL_TIMEOUT);
                assert_eq!(next, AfterSurvey::RunCheckpoint);
            },
        ];
        for end in endings {
            let mut schedule = Schedule::default();
            schedule.record_survey(Some(&standby(3)), start);
            schedule.record_survey(None, start + INTERVAL);
            assert_eq!(schedule.stalls.find(start + STALL_TIMEOUT / 2), None);
            assert_eq!(schedule.stalls.find(start + STALL_TIMEOUT), Some(Stall::Subscription));
            end(&mut schedule);
            assert_eq!(schedule.stalls.find(start + STALL_TIMEOUT), None);
        }
    }

    /// Returns a survey of partitions that end at position 100.
    fn survey(lag: Option<u64>, cursors: &[u64]) -> Progress {
        let mut progress = Progress::default();
        progress.lag = lag;
        for (index, next) in cursors.iter().enumerate() {
            progress.logs.push(Log {
                partition: index.to_string(),
                identity: None,
                start: Position::new(0),
                end: Position::new(100),
                cursor: Cursor::At(Position::new(*next)),
            });
        }
        progress
    }

    #[test]
    fn partition_that_stands_still_is_a_stall_while_the_others_move() {
        let start = Instant::now();
        let mut schedule = Schedule::default();
        schedule.record_survey(Some(&survey(Some(9), &[100, 10, 10, 10])), start);

        // This replica receives from partition 1, and only the broker shows that another receives from partition 2.
        let now = start + STALL_TIMEOUT;
        schedule.stalls.record_stored(&[Span::new("1", Position::new(10), Position::new(11))], now);
        schedule.record_survey(Some(&survey(Some(9), &[100, 10, 11, 10])), now);
        assert_eq!(schedule.stalls.find(now), Some(Stall::Partition("3".to_owned())));

        schedule.stalls.record_positions([("3".to_owned(), Position::new(11))].into(), now);
        assert_eq!(schedule.stalls.find(now), None);
    }

    #[test]
    fn cursor_before_a_deleted_last_message_is_no_stall() {
        let start = Instant::now();
        for lag in [None, Some(0)] {
            let mut schedule = Schedule::default();
            schedule.record_survey(Some(&survey(lag, &[99])), start);
            assert_eq!(schedule.stalls.find(start + STALL_TIMEOUT), None);
        }
    }
}
