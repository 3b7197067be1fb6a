//! Times surveys and checkpoints, and notices a subscription that stands still. No I/O.

use std::time::Duration;

use outbox_core::{Cursor, Log, Position, Progress};
use tokio::time::Instant;

/// How often the subscription's state is read, and compared with the database.
const INTERVAL: Duration = Duration::from_secs(10);

/// The interval while that state is about to change.
const SHORT_INTERVAL: Duration = Duration::from_secs(1);

/// Messages that wait this long while none is received are a problem, whatever the cause.
pub(in crate::source) const STALL: Duration = Duration::from_mins(3);

#[derive(Debug, Default)]
pub(in crate::source) struct Schedule {
    surveyed_at: Option<Instant>,
    checked_at: Option<Instant>,
    lag: Option<u64>,
    is_standby: bool,
    activity: Activity,
    positions: Vec<Position>,
    /// Since when messages have waited, with no sign that any replica receives.
    waiting_since: Option<Instant>,
}

/// What has happened since the last survey.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Activity {
    #[default]
    None,
    Receiving,
    /// Messages arrived, and then there was none.
    CaughtUp,
}

impl Schedule {
    pub(in crate::source) fn is_survey_due(&self, now: Instant) -> bool {
        let is_changing = self.is_standby || (self.activity == Activity::CaughtUp && self.has_lag());
        let interval = if is_changing { SHORT_INTERVAL } else { INTERVAL };
        self.surveyed_at.is_none_or(|at| now - at >= interval)
    }

    /// Makes a survey and a checkpoint due.
    pub(in crate::source) const fn survey_soon(&mut self) {
        self.surveyed_at = None;
        self.checked_at = None;
    }

    /// Records a survey, or with `None` its failure. Returns whether a checkpoint follows.
    pub(in crate::source) fn on_survey(&mut self, progress: Option<&Progress>, now: Instant) -> bool {
        self.surveyed_at = Some(now);
        self.activity = Activity::None;
        let was_standby = std::mem::replace(&mut self.is_standby, progress.is_some_and(|progress| progress.is_standby));
        self.lag = progress.and_then(|progress| progress.lag);
        let Some(progress) = progress else { return false };
        let is_behind = |log: &Log| matches!(log.cursor, Cursor::At(next) if next < log.end);
        let has_messages = self.lag.map_or_else(|| progress.logs.iter().any(is_behind), |lag| lag > 0);
        self.waiting_since = has_messages.then(|| self.waiting_since.unwrap_or(now));
        // A standby is surveyed too often to involve the database each time.
        let is_due = !(was_standby && self.is_standby) || self.checked_at.is_none_or(|at| now - at >= INTERVAL);
        if is_due {
            self.checked_at = Some(now);
        }
        is_due
    }

    /// Records a batch of `messages`. Returns whether it shows that the subscription has none left.
    pub(in crate::source) fn on_batch(&mut self, messages: u64) -> bool {
        self.activity = match self.activity {
            _ if messages > 0 => Activity::Receiving,
            Activity::Receiving | Activity::CaughtUp => Activity::CaughtUp,
            Activity::None => Activity::None,
        };
        messages == 0 && !(self.is_standby && self.has_lag())
    }

    pub(in crate::source) fn on_positions(&mut self, positions: Vec<Position>) {
        if positions != self.positions {
            self.positions = positions;
            self.on_received();
        }
    }

    /// Records that this replica or another has stored messages.
    pub(in crate::source) const fn on_received(&mut self) {
        self.waiting_since = None;
    }

    pub(in crate::source) fn is_stalled(&self, now: Instant) -> bool {
        self.waiting_since.is_some_and(|since| now - since >= STALL)
    }

    /// Whether another replica could be receiving without a position that shows it.
    pub(in crate::source) const fn is_blind(&self) -> bool {
        self.positions.is_empty()
    }

    fn has_lag(&self) -> bool {
        self.lag.is_some_and(|lag| lag > 0)
    }
}

#[cfg(test)]
mod tests {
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
            checkpoints += u8::from(schedule.on_survey(Some(&standby(3)), now));
            assert!(!schedule.on_batch(0));
        }
        assert_eq!(checkpoints, 2);
    }

    #[test]
    fn waiting_messages_are_a_stall_until_any_replica_receives_or_they_are_gone() {
        let start = Instant::now();
        let endings: [fn(&mut Schedule); 3] = [
            Schedule::on_received,
            |schedule| schedule.on_positions(vec![Position::new(4)]),
            |schedule| assert!(schedule.on_survey(Some(&standby(0)), Instant::now() + STALL)),
        ];
        for end in endings {
            let mut schedule = Schedule::default();
            schedule.on_survey(Some(&standby(3)), start);
            schedule.on_survey(None, start + INTERVAL);
            assert!(!schedule.is_stalled(start + STALL / 2) && schedule.is_stalled(start + STALL));
            end(&mut schedule);
            assert!(!schedule.is_stalled(start + STALL));
        }
    }
}
