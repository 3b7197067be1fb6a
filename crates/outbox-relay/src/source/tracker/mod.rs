//! Tracks how far a subscription's messages are stored, so that none is skipped unnoticed. The caller does the I/O.
//!
//! - A *log* is the sequence of messages that the broker holds for one partition. Recreating it changes its identity.
//! - A *mark* is the stored position in one log. Every earlier message was stored, or was recorded as a gap.
//! - A batch's `Coverage` lists its *spans*, the ranges of the logs that it was read from, and any deleted ranges.
//! - A *survey* reads each log's bounds, and the subscription's place in it, from the broker. Its result is a
//!   `Progress`.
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
mod log_change;
mod partition;
mod report;
mod rule;
mod schedule;
mod stall;

use std::collections::BTreeMap;

use outbox_core::{Coverage, Deletion, Log, Position, Progress, Span, Start};
use outbox_pg::inbox::{Jump, Mark, Marks, Revision};

pub(super) use self::lineage::SubscriptionNames;
pub(super) use self::partition::StaleSurvey;
use self::report::{PendingRanges, Report, Survey};
use self::rule::{Decision, Input};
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
    cached_marks: Marks,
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
            cached_marks: Marks::default(),
            has_positions: false,
            start: Start::Deferred,
        }
    }

    pub(super) const fn has_positions(&self) -> bool {
        self.has_positions
    }

    /// Returns the logs by partition, as of the last survey.
    pub(super) fn logs(&self) -> &BTreeMap<String, Log> {
        logs_of(self.last_survey.as_ref())
    }

    /// Returns the stored position of each partition. What other processes have stored shows only after a checkpoint.
    pub(super) fn positions(&self) -> BTreeMap<String, Position> {
        // A renamed subscription has marks under several names. The furthest one counts.
        let marks = lineage::furthest_marks(&self.names, &self.cached_marks, self.logs());
        marks.values().map(|mark| (mark.partition.clone(), mark.stored_until)).collect()
    }

    /// Whether the last survey has found no subscription, and a checkpoint has since chosen where to create it.
    pub(super) const fn is_about_to_create_subscription(&self) -> bool {
        matches!(self.start, Start::At(_))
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
        self.start = if progress.logs.is_empty() { Start::Configured } else { Start::Deferred };
        self.has_positions |= shows_positions(progress);

        let survey = Survey::of(progress);
        let earlier_logs = logs_of(self.last_survey.as_ref());
        self.pending.forget_deletions_of_recreated_logs(earlier_logs, &survey.logs);

        self.pending.record_survey(&progress.coverage);
        self.last_survey = Some(survey);
    }

    /// Returns the coverage to store with a batch. Unlike the one that the subscriber has `reported`, its spans leave
    /// out deleted messages, and it has the identity of every surveyed log.
    ///
    /// Fails if the batch is from another log than the last survey saw, as after a topic was recreated. The caller must
    /// then discard the batch, and survey again.
    pub(super) fn coverage_to_store(&self, reported: &Coverage) -> Result<Coverage, StaleSurvey> {
        let mut coverage = start_after_deletions(reported.clone());

        for (partition, log) in self.logs() {
            let Some(surveyed_identity) = &log.identity else { continue };

            match reported.identities.get(partition) {
                Some(batch_identity) if batch_identity == surveyed_identity => {}
                Some(_) => return Err(StaleSurvey),
                // A batch that does not name its log is taken to be from the surveyed one.
                None => {
                    coverage.identities.insert(partition.clone(), surveyed_identity.clone());
                }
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

    /// Advances the cached marks, as storing a batch has done in the database.
    pub(super) fn on_stored(&mut self, spans: &[Span]) {
        for mark in self.cached_marks.rows.iter_mut().filter(|mark| mark.subscription == self.names.own) {
            if let Some(span) = spans.iter().find(|span| span.partition == mark.partition) {
                mark.stored_until = mark.stored_until.max(span.until);
            }
        }
    }

    /// Decides how `current_marks`, which a checkpoint has just read, must change.
    ///
    /// `is_upgrading` is whether an earlier release, which moves no marks, has recently had the subscription.
    pub(super) fn propose(&self, current_marks: Marks, is_upgrading: bool) -> Proposal {
        let input = Input {
            all_marks: &current_marks,
            names: &self.names,
            logs: self.logs(),
            has_surveyed: self.last_survey.is_some(),
            ranges: &self.pending,
            drops_acknowledged: self.last_survey.as_ref().is_some_and(|survey| !survey.keeps_messages),
            is_upgrading,
        };

        let decision = match self.pending.reported_by {
            // Another process may have moved a mark since the survey. The cached marks are from before the survey, so
            // only if they do not fit it either has the log really changed.
            Report::Survey => rule::decide_after_survey(&input, &self.cached_marks),
            Report::Batch => rule::decide_before_batch(&input),
        };
        Proposal { marks: current_marks, decision }
    }

    /// Adopts a proposal that has committed.
    pub(super) fn adopt(&mut self, proposal: Proposal) -> Next {
        // Do this even if the survey was stale, so that the next one is compared with marks from just before it.
        self.cached_marks = proposal.marks;

        let Decision { revision, rewind_to, create_at } = match proposal.decision {
            Ok(decision) => decision,
            Err(StaleSurvey) => return Next::StaleSurvey,
        };

        // Repeat the checkpoint's writes on the cached marks.
        for mark in revision.marks {
            upsert(&mut self.cached_marks, mark);
        }
        self.pending.deletions.clear();

        if !create_at.is_empty() {
            self.start = Start::At(create_at);
        }

        if rewind_to.is_empty() { Next::Continue } else { Next::Rewind(rewind_to) }
    }

    /// Goes on without marks, because their table is missing or not writable. A missing subscription is then created as
    /// configured.
    pub(super) fn on_table_unusable(&mut self) {
        self.start = Start::Configured;
        self.cached_marks = Marks::default();
    }

    /// Removes and returns the deletions that no checkpoint has recorded.
    pub(super) fn take_unrecorded_deletions(&mut self) -> Vec<Deletion> {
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
    StaleSurvey,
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
    /// Returns the marks and jumps to write.
    pub(super) fn revision(&self) -> Revision {
        match &self.decision {
            Ok(decision) => decision.revision.clone(),
            Err(StaleSurvey) => Revision::default(),
        }
    }

    /// Returns the ranges that the marks jump over although their messages were not stored. Each becomes a gap.
    pub(super) fn jumps(&self) -> &[Jump] {
        match &self.decision {
            Ok(decision) => &decision.revision.jumps,
            Err(StaleSurvey) => &[],
        }
    }

    /// Whether the table of marks has been migrated to hold each log's identity.
    pub(super) const fn has_identity_column(&self) -> bool {
        // The table's column `log` holds only the identity of a log.
        self.marks.stores_logs
    }
}

fn logs_of(survey: Option<&Survey>) -> &BTreeMap<String, Log> {
    static NO_LOGS: BTreeMap<String, Log> = BTreeMap::new();
    survey.map_or(&NO_LOGS, |survey| &survey.logs)
}

/// Whether a survey shows that the broker has positions. Logs and spans consist of them, and rewinding goes to one.
fn shows_positions(progress: &Progress) -> bool {
    !progress.logs.is_empty() || !progress.coverage.spans.is_empty() || progress.can_rewind
}

/// Adds a mark, in place of any with the same subscription and partition.
fn upsert(marks: &mut Marks, mark: Mark) {
    marks.rows.retain(|old| (&old.subscription, &old.partition) != (&mark.subscription, &mark.partition));
    marks.rows.push(mark);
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
