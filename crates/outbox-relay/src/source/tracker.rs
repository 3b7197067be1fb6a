//! Keeps the positions and deletions that are not stored yet, and decides when to look at the broker. No I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use outbox_core::{Coverage, Deletion, Progress, Span};
use tokio::time::Instant;

/// How often the subscription's state is read, and compared with the database.
const INTERVAL: Duration = Duration::from_secs(10);

/// The interval while that state is about to change.
const SHORT_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Tracker {
    /// Outside a batch, these hold nothing to store. They wait for the next batch that does, so that a batch of skipped
    /// events needs no commit.
    spans: BTreeMap<String, Span>,
    deletions: Vec<Deletion>,
    surveyed_at: Option<Instant>,
    checked_at: Option<Instant>,
    /// The result of the last survey, without its coverage.
    progress: Progress,
    /// Whether the subscriber has ever reported a position.
    has_positions: bool,
    activity: Activity,
}

/// What has happened since the last survey.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Activity {
    #[default]
    None,
    Receiving,
    /// Messages arrived, and then there was none.
    CaughtUp,
    /// The last receive call failed, so a survey would only delay the next.
    Failing,
}

impl Tracker {
    pub(super) fn is_survey_due(&self, now: Instant) -> bool {
        let is_changing = self.progress.is_standby || (self.activity == Activity::CaughtUp && self.has_lag());
        let interval = if is_changing { SHORT_INTERVAL } else { INTERVAL };
        self.activity != Activity::Failing && self.surveyed_at.is_none_or(|at| now - at >= interval)
    }

    /// Records a survey. `None` is one that failed.
    pub(super) fn on_survey(&mut self, progress: Option<&Progress>, now: Instant) {
        let was_standby = self.progress.is_standby;
        self.progress = progress.cloned().unwrap_or_default();
        self.surveyed_at = Some(now);
        self.activity = Activity::None;
        // A checkpoint takes every end to be as new as the last survey.
        for span in self.spans.values_mut() {
            span.end = None;
        }
        let coverage = std::mem::take(&mut self.progress.coverage);
        self.add(coverage);
        self.has_positions |= self.progress.can_rewind;
        // A standby is surveyed too often to involve the database each time, and its checkpoint is due anyway.
        if !(was_standby && self.progress.is_standby) {
            self.checked_at = None;
        }
    }

    pub(super) fn is_checkpoint_due(&self, now: Instant) -> bool {
        let has_waited = self.progress.is_standby && self.checked_at.is_some_and(|at| now - at >= INTERVAL);
        self.has_positions && (self.checked_at.is_none() || has_waited)
    }

    /// Returns what the checkpoint stores.
    pub(super) fn unsaved(&self) -> Coverage {
        let mut coverage = self.deletions().unwrap_or_default();
        coverage.spans = self.spans.values().cloned().collect();
        coverage
    }

    pub(super) fn on_checkpoint(&mut self, is_saved: bool, now: Instant) {
        self.checked_at = Some(now);
        if is_saved {
            self.spans.clear();
            self.deletions.clear();
        }
    }

    /// Records a batch of `messages`. Returns whether it shows that the subscription has none left.
    pub(super) fn on_batch(&mut self, messages: u64, coverage: Coverage) -> bool {
        self.activity = match self.activity {
            _ if messages > 0 => Activity::Receiving,
            Activity::Receiving | Activity::CaughtUp => Activity::CaughtUp,
            Activity::None | Activity::Failing => Activity::None,
        };
        self.add(coverage);
        messages == 0 && !(self.progress.is_standby && self.has_lag())
    }

    pub(super) const fn on_broker_failure(&mut self) {
        self.activity = Activity::Failing;
    }

    /// Returns the deletions to store before the current batch, if there are any.
    pub(super) fn deletions(&self) -> Option<Coverage> {
        let mut coverage = Coverage::default();
        coverage.deletions.clone_from(&self.deletions);
        (!self.deletions.is_empty()).then_some(coverage)
    }

    pub(super) fn on_deletions_saved(&mut self) {
        self.deletions.clear();
    }

    /// Returns the spans to store with the current batch. They are void if it is not stored.
    pub(super) fn take_spans(&mut self) -> Vec<Span> {
        std::mem::take(&mut self.spans).into_values().collect()
    }

    fn has_lag(&self) -> bool {
        self.progress.lag.is_some_and(|lag| lag > 0)
    }

    fn add(&mut self, coverage: Coverage) {
        self.has_positions |= !coverage.spans.is_empty();
        for deletion in coverage.deletions {
            if !self.deletions.contains(&deletion) {
                self.deletions.push(deletion);
            }
        }
        for mut span in coverage.spans {
            let touches = |earlier: &&Span| earlier.from <= span.until && span.from <= earlier.until;
            if let Some(earlier) = self.spans.get(&span.partition).filter(touches) {
                span.from = span.from.min(earlier.from);
                span.until = span.until.max(earlier.until);
            }
            self.spans.insert(span.partition.clone(), span);
        }
    }
}

#[cfg(test)]
mod tests {
    use outbox_core::Position;

    use super::*;

    fn span(from: u64, until: u64) -> Span {
        Span::new("", Position::new(from), Position::new(until))
    }

    fn covering(from: u64, until: u64) -> Coverage {
        let mut coverage = Coverage::default();
        coverage.spans.push(span(from, until));
        coverage
    }

    #[test]
    fn skipped_batch_joins_the_next_only_if_nothing_lies_between() {
        let mut tracker = Tracker::default();
        tracker.on_batch(2, covering(1, 3));
        tracker.on_batch(2, covering(3, 5));
        assert_eq!(tracker.take_spans(), [span(1, 5)]);
        tracker.on_batch(2, covering(5, 7));
        tracker.on_batch(2, covering(8, 10));
        assert_eq!(tracker.take_spans(), [span(8, 10)]);
    }

    #[test]
    fn standby_is_surveyed_often_but_checked_rarely_and_is_not_drained_while_messages_wait() {
        let (mut tracker, start) = (Tracker::default(), Instant::now());
        let mut progress = Progress::default();
        progress.can_rewind = true;
        progress.is_standby = true;
        progress.lag = Some(3);
        let mut checkpoints = 0;
        for now in (0..=10).map(|second| start + Duration::from_secs(second)) {
            assert!(tracker.is_survey_due(now));
            tracker.on_survey(Some(&progress), now);
            if tracker.is_checkpoint_due(now) {
                tracker.on_checkpoint(true, now);
                checkpoints += 1;
            }
            assert!(!tracker.on_batch(0, Coverage::default()));
        }
        assert_eq!(checkpoints, 2);
    }

    #[test]
    fn end_from_an_earlier_survey_is_dropped() {
        let mut tracker = Tracker::default();
        let mut progress = Progress::default();
        progress.coverage.spans.push(span(3, 3).with_end(Position::new(5)));
        tracker.on_survey(Some(&progress), Instant::now());
        assert_eq!(tracker.unsaved().spans, progress.coverage.spans);
        tracker.on_survey(None, Instant::now());
        assert_eq!(tracker.unsaved().spans, [span(3, 3)]);
    }

    #[test]
    fn subscriber_without_positions_never_involves_the_database() {
        let mut tracker = Tracker::default();
        tracker.on_survey(Some(&Progress::default()), Instant::now());
        assert!(!tracker.is_checkpoint_due(Instant::now()));
    }
}
