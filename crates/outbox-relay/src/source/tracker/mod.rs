//! Tracks how far a subscription's messages are stored, so that none is skipped unnoticed. The caller does the I/O.
//!
//! - A *log* is the sequence of messages that the broker holds for one partition.
//! - A *mark* is the stored position in one log. Every earlier message was stored, or was recorded as a gap.
//! - A *span* is a range of a log that the subscriber has read.
//! - A *survey* reads each log's bounds, and the subscription's place in it, from the broker.
//! - A *checkpoint* is a transaction that compares the last survey or batch with the marks, and corrects them.
//!
//! Usually, a batch starts at its marks, and the statement that stores it also advances them. A checkpoint is needed
//! only after a survey, and for a batch that starts beyond a mark or reports deleted messages. It has three steps:
//!
//! 1. [`Tracker::on_survey`] or [`Tracker::on_batch`] takes note of what the subscriber has reported.
//! 2. Inside the transaction, [`Tracker::propose`] decides how the marks change.
//! 3. After the commit, [`Tracker::adopt`] applies that decision here, and tells the caller what to do next.

mod first_mark;
mod lineage;
mod partition;
mod report;
mod rule;
mod schedule;
mod stall;

use std::collections::BTreeMap;

use outbox_core::{Coverage, Deletion, Log, Position, Progress, Span, Start};
use outbox_pg::inbox::{Jump, Marks, Revision};

pub(super) use self::lineage::SubscriptionNames;
pub(super) use self::partition::StaleSurvey;
use self::report::{PendingRanges, Report, Survey};
use self::rule::{Decision, Input, Trigger};
pub(super) use self::schedule::{AfterSurvey, Schedule};
pub(super) use self::stall::{STALL_TIMEOUT, Stall, StallDetector};

/// What one process of a consumer knows of a subscription's logs and marks.
#[derive(Debug)]
pub(super) struct Tracker {
    names: SubscriptionNames,
    /// The last survey that succeeded.
    last_survey: Option<Survey>,
    /// What the next checkpoint must account for.
    pending: PendingRanges,
    /// The marks as of the last checkpoint, advanced by the batches that this process has stored since.
    marks: Marks,
    /// Whether the subscriber has ever shown that its broker has positions. Without them, no checkpoint is needed.
    has_positions: bool,
    /// What the next receive call does if the subscription does not exist at the broker:
    ///
    /// - `Deferred`: fail, because a checkpoint has yet to say where the subscription starts.
    /// - `At`: create it at the positions that the last checkpoint has chosen.
    /// - `Configured`: create it as configured, because there are no logs or no marks to compare.
    start: Start,
}

impl Tracker {
    pub(super) fn new(names: SubscriptionNames) -> Self {
        Self {
            names,
            last_survey: None,
            pending: PendingRanges::default(),
            marks: Marks::default(),
            has_positions: false,
            start: Start::Deferred,
        }
    }

    pub(super) const fn has_positions(&self) -> bool {
        self.has_positions
    }

    /// Returns the logs by partition, as of the last survey.
    pub(super) fn logs(&self) -> &BTreeMap<String, Log> {
        static NO_LOGS: BTreeMap<String, Log> = BTreeMap::new();
        self.last_survey.as_ref().map_or(&NO_LOGS, |survey| &survey.logs)
    }

    /// Returns the stored position of each partition, which changes whenever any process receives from it.
    pub(super) fn positions(&self) -> BTreeMap<String, Position> {
        // A renamed subscription has marks under several names. The furthest one counts.
        let marks = lineage::furthest_marks(&self.names, &self.marks, self.logs());
        marks.values().map(|mark| (mark.partition.clone(), mark.stored_until)).collect()
    }

    /// Returns what the next receive call does about a missing subscription. Positions go out of date, so `Start::At`
    /// is used up by this call, and becomes `Start::Deferred`.
    pub(super) fn take_start(&mut self) -> Start {
        match self.start {
            Start::At(_) => std::mem::replace(&mut self.start, Start::Deferred),
            Start::Configured | Start::Deferred => self.start.clone(),
        }
    }

    /// Takes note of a survey, for the next checkpoint.
    pub(super) fn on_survey(&mut self, progress: &Progress) {
        // If the subscriber reports logs, a checkpoint must first decide where a missing subscription starts.
        let reports_logs = !progress.logs.is_empty();
        self.start = if reports_logs { Start::Deferred } else { Start::Configured };

        // Rewinding means going back to a position, so a subscriber that can do it has positions.
        self.has_positions |= reports_logs || progress.can_rewind || !progress.coverage.spans.is_empty();

        // A recreated log has a new identity. Forget its pending deletions, which are ranges of the old log.
        let survey = Survey::of(progress);
        let earlier = self.last_survey.take().unwrap_or_default();
        self.pending.deletions.retain(|Deletion { partition, .. }| {
            lineage::identity(&earlier.logs, partition) == lineage::identity(&survey.logs, partition)
        });

        self.last_survey = Some(survey);
        self.pending.record_survey(&progress.coverage);
    }

    /// Returns the spans and log identities to store with a batch, given those that the subscriber has `reported`.
    ///
    /// Fails if the batch is from another log than the last survey saw, as after a topic was recreated. The caller must
    /// then discard the batch, and survey again.
    pub(super) fn coverage_to_store(&self, reported: &Coverage) -> Result<Coverage, StaleSurvey> {
        let mut coverage = start_after_deletions(reported.clone());

        for (partition, log) in self.logs() {
            let Some(surveyed) = &log.identity else { continue };

            // A batch that does not name its log is taken to be from the surveyed one.
            let batch_identity = coverage.identities.entry(partition.clone()).or_insert_with(|| surveyed.clone());
            if batch_identity != surveyed {
                return Err(StaleSurvey);
            }
        }

        Ok(coverage)
    }

    /// Takes note of a batch that is about to be stored, in case it needs a checkpoint.
    pub(super) fn on_batch(&mut self, coverage: &Coverage) {
        self.has_positions |= !coverage.spans.is_empty();
        self.pending.record_batch(coverage);
    }

    /// Whether a checkpoint must precede the next batch. Storing the batch could move a mark past the deleted messages,
    /// and they would then never be recorded as a gap.
    pub(super) const fn has_unrecorded_deletions(&self) -> bool {
        !self.pending.deletions.is_empty()
    }

    /// Advances this process's copy of the marks, as storing a batch has done in the database.
    pub(super) fn on_stored(&mut self, spans: &[Span]) {
        for mark in self.marks.rows.iter_mut().filter(|mark| mark.subscription == self.names.own) {
            if let Some(span) = spans.iter().find(|span| span.partition == mark.partition) {
                mark.stored_until = mark.stored_until.max(span.until);
            }
        }
    }

    /// Decides how `current_marks`, which a checkpoint has just read, must change.
    ///
    /// `is_upgrading` is whether an old release, which moves no marks, has recently had the subscription.
    pub(super) fn propose(&self, current_marks: Marks, is_upgrading: bool) -> Proposal {
        let trigger = match self.pending.reported_by {
            // A mark that does not fit the survey can mean that the log was replaced, or just that another process has
            // moved the mark since. This process's copy is older than the survey, so it shows which is the case.
            Report::Survey => Trigger::Survey { marks_before: &self.marks },
            Report::Batch => Trigger::Batch,
        };
        let input = Input {
            trigger,
            names: &self.names,
            logs: self.logs(),
            has_surveyed: self.last_survey.is_some(),
            ranges: &self.pending,
            keeps_messages: self.last_survey.as_ref().is_none_or(|survey| survey.keeps_messages),
            is_upgrading,
        };

        Proposal { decision: rule::decide(&input, &current_marks), marks: current_marks }
    }

    /// Adopts a proposal that has committed.
    pub(super) fn adopt(&mut self, proposal: Proposal) -> Next {
        self.marks = proposal.marks;
        let Decision { revision, rewind_to, create_at } = match proposal.decision {
            Ok(decision) => decision,
            Err(StaleSurvey) => return Next::Survey,
        };

        // Repeat the changes that the checkpoint has written on this process's copy of the marks.
        for mark in revision.marks {
            self.marks.rows.retain(|old| old.subscription != mark.subscription || old.partition != mark.partition);
            self.marks.rows.push(mark);
        }
        self.pending.deletions.clear();

        if !create_at.is_empty() {
            self.start = Start::At(create_at);
        }

        if rewind_to.is_empty() { Next::Continue } else { Next::Rewind(rewind_to) }
    }

    /// Goes on without marks, because their table is missing or not writable. A missing subscription is then created as
    /// configured. Returns the deletions that cannot be recorded.
    pub(super) fn continue_without_marks(&mut self) -> Vec<Deletion> {
        self.start = Start::Configured;
        self.marks = Marks::default();
        std::mem::take(&mut self.pending.deletions)
    }
}

/// What the caller does after a checkpoint.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Next {
    Continue,
    /// Discard any batch, and receive these partitions again from these positions.
    Rewind(Vec<(String, Position)>),
    /// Discard any batch and survey again, because the last survey is out of date.
    Survey,
}

/// What a checkpoint is about to write. The tracker adopts it only once the transaction has committed.
#[derive(Debug)]
pub(super) struct Proposal {
    /// The marks as the checkpoint read them.
    marks: Marks,
    /// With a stale survey, the checkpoint commits without changing anything.
    decision: Result<Decision, StaleSurvey>,
}

impl Proposal {
    /// Returns the marks and gaps to write.
    pub(super) fn revision(&self) -> Revision {
        match &self.decision {
            Ok(decision) => decision.revision.clone(),
            Err(StaleSurvey) => Revision::default(),
        }
    }

    /// Returns the ranges that the marks jump over although their messages were not stored.
    pub(super) fn new_gaps(&self) -> &[Jump] {
        match &self.decision {
            Ok(decision) => &decision.revision.jumps,
            Err(StaleSurvey) => &[],
        }
    }

    /// Whether the table of marks has been migrated to hold each log's identity.
    pub(super) const fn has_identity_column(&self) -> bool {
        self.marks.stores_logs
    }
}

/// Moves the start of each span past the messages that the broker has deleted.
///
/// Suppose that the mark is 100, the broker has deleted 100..130 and the span is 100..150. One transaction records the
/// gap, and the next stores the batch. A failover between them can lose the first. The span 100..150 would then still
/// be accepted, and hide the gap. The span 130..150 is refused until the gap has been recorded again.
fn start_after_deletions(mut coverage: Coverage) -> Coverage {
    for deletion in &coverage.deletions {
        for span in coverage.spans.iter_mut().filter(|span| span.partition == deletion.partition) {
            let deleted_until = deletion.until.min(span.until);
            span.from = span.from.max(deleted_until);
        }
    }
    coverage
}
