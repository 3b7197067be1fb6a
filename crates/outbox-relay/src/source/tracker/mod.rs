//! Tracks how far a subscription's messages are stored, so that none is skipped unnoticed. The caller does the I/O.
//!
//! - A *log* is the sequence of messages that the broker holds for one partition.
//! - A *mark* is the position in a log up to which the database has stored the messages, or recorded them as lost.
//! - A *survey* asks the broker for each log's bounds, and for the subscription's place in it.
//! - A *checkpoint* is a transaction that compares the last survey or batch with the marks, and corrects them.
//!
//! Usually, a batch starts at its marks, and the statement that stores it also advances them. A checkpoint is needed
//! only after a survey, and for a batch that starts beyond a mark or reports deleted messages. It has three steps:
//!
//! 1. [`Tracker::on_survey`] or [`Tracker::on_batch`] takes note of what the subscriber has reported.
//! 2. Inside the transaction, [`Tracker::propose`] decides how the marks change.
//! 3. After the commit, [`Tracker::adopt`] applies that decision here, and tells the caller what to do next.

mod batch_coverage;
mod creation;
mod first_mark;
mod input;
mod lineage;
mod log_change;
mod own_marks;
mod partition;
mod proposal;
mod report;
mod rule;
mod schedule;
mod stall;

use std::collections::BTreeMap;

use outbox_core::{Coverage, Deletion, Log, Position, Progress, Span, Start};
use outbox_pg::inbox::{Mark, Marks};

use self::creation::Creation;
use self::input::Input;
pub(super) use self::lineage::SubscriptionNames;
pub(super) use self::partition::StaleSurvey;
pub(super) use self::proposal::{AfterCheckpoint, Proposal};
use self::report::{BrokerState, PendingRanges, Report};
use self::rule::Decision;
pub(super) use self::schedule::{AfterSurvey, Schedule};
pub(super) use self::stall::{STALL_TIMEOUT, Stall, StallDetector};

/// What one process of a consumer knows of a subscription's logs and marks.
#[derive(Debug)]
pub(super) struct Tracker {
    names: SubscriptionNames,
    /// As of the last survey that succeeded.
    broker: BrokerState,
    /// What the next checkpoint must account for: deleted messages, and where the subscriber continues.
    pending: PendingRanges,
    /// The marks as of the last checkpoint, advanced by the batches that this process has stored since.
    cached_marks: Marks,
    /// Whether the subscriber has ever shown that its broker has positions. Without them, no checkpoint is needed.
    has_positions: bool,
    /// Whether and where the subscription may be created, if it does not exist at the broker.
    creation: Creation,
}

impl Tracker {
    pub(super) fn new(names: SubscriptionNames) -> Self {
        Self {
            names,
            broker: BrokerState::default(),
            pending: PendingRanges::default(),
            cached_marks: Marks::default(),
            has_positions: false,
            creation: Creation::new(),
        }
    }

    /// Takes note of what a survey has found, for the next checkpoint.
    pub(super) fn on_survey(&mut self, survey: &Progress) {
        self.creation.on_survey(&survey.logs);
        self.has_positions |= shows_positions(survey);

        let earlier = std::mem::replace(&mut self.broker, BrokerState::of(survey));
        self.pending.forget_deletions_of_recreated_logs(&earlier.logs, &self.broker.logs);
        self.pending.record_survey(&survey.coverage);
    }

    /// Takes note of a batch that is about to be stored, in case it needs a checkpoint. Its `coverage` has the ranges
    /// that it was read from (its *spans*), and any that the broker has deleted.
    pub(super) fn on_batch(&mut self, coverage: &Coverage) {
        self.has_positions |= !coverage.spans.is_empty();
        self.pending.record_batch(coverage);
    }

    /// Decides how the marks that a checkpoint has just read must change. It compares them with the survey or the
    /// batch, whichever was noted last.
    ///
    /// `is_upgrading` is whether an earlier release, which moves no marks, has recently received from this
    /// subscription.
    pub(super) fn propose(&self, marks_as_read: Marks, is_upgrading: bool) -> Proposal {
        let input = Input {
            all_marks: &marks_as_read,
            names: &self.names,
            broker: &self.broker,
            pending: &self.pending,
            is_upgrading,
        };

        let decision = match self.pending.reported_by {
            // A mark may disagree with the survey just because another process has moved it since. The log has changed
            // only if the cached mark, which is older than the survey, disagrees too.
            Report::Survey => rule::decide_after_survey(&input, &self.cached_marks),
            Report::Batch => rule::decide_before_batch(&input),
        };
        Proposal { marks_as_read, decision }
    }

    /// Adopts a proposal that has committed.
    pub(super) fn adopt(&mut self, proposal: Proposal) -> AfterCheckpoint {
        // Do this even if the survey was out of date, so that the next one is compared with marks from just before it.
        self.cached_marks = proposal.marks_as_read;

        let Decision { revision, rewind_to, create_at } = match proposal.decision {
            Ok(decision) => decision,
            Err(StaleSurvey) => return AfterCheckpoint::StaleSurvey,
        };

        // Repeat the checkpoint's writes on the cached marks.
        for changed_mark in revision.marks {
            upsert(&mut self.cached_marks, changed_mark);
        }

        // Deletions accumulate until they are recorded. The rest of `pending` is replaced by every survey and batch.
        self.pending.deletions.clear();
        self.creation.on_checkpoint(create_at);

        if rewind_to.is_empty() { AfterCheckpoint::Continue } else { AfterCheckpoint::Rewind(rewind_to) }
    }

    /// Goes on without marks, because a checkpoint has found their table missing or not writable.
    pub(super) fn on_table_unusable(&mut self) {
        self.creation.on_table_unusable();
        self.cached_marks = Marks::default();
    }

    /// Returns the coverage to store with a batch, given the one that the subscriber has `reported`.
    ///
    /// Fails if the batch is from another log than the last survey saw, as after a topic was recreated. The caller must
    /// then discard the batch, and survey again.
    pub(super) fn coverage_to_store(&self, reported: &Coverage) -> Result<Coverage, StaleSurvey> {
        batch_coverage::to_store(reported, self.logs())
    }

    /// Advances the cached marks, as storing a batch has done in the database.
    pub(super) fn on_stored(&mut self, spans: &[Span]) {
        for mark in self.cached_marks.rows.iter_mut().filter(|mark| mark.subscription == self.names.own) {
            if let Some(span) = spans.iter().find(|span| span.partition == mark.partition) {
                mark.stored_until = mark.stored_until.max(span.until);
            }
        }
    }

    /// Whether a checkpoint must precede the next batch. Storing the batch could move a mark past the deleted messages,
    /// and their loss would then never be recorded.
    pub(super) const fn has_unrecorded_deletions(&self) -> bool {
        !self.pending.deletions.is_empty()
    }

    /// Removes and returns the deletions that no checkpoint has recorded.
    pub(super) fn take_unrecorded_deletions(&mut self) -> Vec<Deletion> {
        std::mem::take(&mut self.pending.deletions)
    }

    /// Whether the last survey has found no subscription, and a checkpoint has since chosen where to create it.
    pub(super) const fn is_about_to_create_subscription(&self) -> bool {
        self.creation.has_chosen_positions()
    }

    /// Returns what one receive call does if the subscription does not exist. Take a new value for each call.
    pub(super) fn take_start(&mut self) -> Start {
        self.creation.take_start()
    }

    pub(super) const fn has_positions(&self) -> bool {
        self.has_positions
    }

    /// Returns the logs by partition, as of the last survey.
    pub(super) const fn logs(&self) -> &BTreeMap<String, Log> {
        &self.broker.logs
    }

    /// Returns the stored position of each partition. What other processes have stored shows only after a checkpoint.
    pub(super) fn positions(&self) -> BTreeMap<String, Position> {
        // A renamed subscription has marks under several names. The furthest one counts.
        let marks = lineage::furthest_marks(&self.names, &self.cached_marks, self.logs());
        marks.values().map(|mark| (mark.partition.clone(), mark.stored_until)).collect()
    }
}

/// Whether a survey shows that the broker has positions. Logs and spans consist of them, and rewinding goes to one.
fn shows_positions(survey: &Progress) -> bool {
    !survey.logs.is_empty() || !survey.coverage.spans.is_empty() || survey.can_rewind
}

/// Adds a mark, in place of any with the same subscription and partition.
fn upsert(marks: &mut Marks, mark: Mark) {
    marks.rows.retain(|old| (&old.subscription, &old.partition) != (&mark.subscription, &mark.partition));
    marks.rows.push(mark);
}
