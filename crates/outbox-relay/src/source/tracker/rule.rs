//! Compares a consumer's stored positions with its broker's, so that no message is skipped unnoticed. No I/O.
//!
//! Suppose that a mark is 100 and the subscriber goes on at 130:
//!
//! - Just after a restart, failover or restore, the database may have lost the commits that stored 100 to 129. The
//!   subscriber rewinds to 100.
//! - Otherwise, the cause may be an operator, a former primary that still accepts writes, or a deletion that the
//!   subscriber could not see. They look alike, so the mark jumps to 130, and operators are told of a possible gap.
//!
//! The comparison is made after each survey, and for a batch that cannot be stored as it is.
//!
//! A NATS consumer with a filter cannot see the subjects of deleted messages. It can report a possible gap for those
//! that were deleted while it was stopped or behind, within 20 s of their arrival, or by a purge up to 20 s before a
//! takeover. On Redis, trimming is uncertain within a second of another replica's read.

use outbox_core::{Cursor, Log, Position};
use outbox_pg::unstable::{Mark, Marks, Revision};

use super::input::Input;
use super::lineage;
use super::log_change::{is_for_other_log, is_subscription_missing};
use super::own_marks::OwnMarks;
use super::partition::{MarkDraft, StaleSurvey};

/// Decides how a survey changes the marks, and where the subscriber continues. `marks_before_survey` are the marks that
/// this process knew before it asked the broker.
///
/// Fails if the survey may be out of date, and must be repeated.
pub(super) fn decide_after_survey(input: &Input<'_>, marks_before_survey: &Marks) -> Result<Decision, StaleSurvey> {
    // A survey counts only if it began after the last change of the database server. An earlier one may not have seen
    // all the messages that the former server has lost.
    if marks_before_survey.server != input.all_marks.server {
        return Err(StaleSurvey);
    }

    let logs = &input.broker.logs;
    let before_survey_by_partition = lineage::furthest_marks(input.names, marks_before_survey, logs);
    let mut partitions = input.pending.partitions();
    partitions.extend(logs.keys().map(String::as_str));

    let mut comparison = Comparison::new(input);
    for partition in partitions {
        if let Some(log) = logs.get(partition) {
            comparison.decide_for_surveyed_log(log, before_survey_by_partition.get(partition).copied())?;
        } else if let Some(draft) = comparison.marks.draft(partition, Cursor::Unknown) {
            // The subscriber has reported a position or a deletion here, but no log to compare the mark with.
            comparison.catch_up_with_subscriber(partition, draft);
        }
    }
    Ok(comparison.decision)
}

/// Decides how the marks must change before a batch is stored, or where the subscriber rewinds to instead.
///
/// Fails if the batch may be from a log that the last survey has not seen.
pub(super) fn decide_before_batch(input: &Input<'_>) -> Result<Decision, StaleSurvey> {
    let mut comparison = Comparison::new(input);

    for partition in input.pending.partitions() {
        // The subscription may have moved since the last survey, so its place is unknown.
        let Some(draft) = comparison.marks.draft(partition, Cursor::Unknown) else { continue };

        if comparison.batch_needs_new_survey(partition, &draft.mark) {
            return Err(StaleSurvey);
        }
        comparison.catch_up_with_subscriber(partition, draft);
    }
    Ok(comparison.decision)
}

/// What the caller must do.
#[derive(Debug, Default)]
pub(super) struct Decision {
    /// The changed marks and their jumps, to write to the database.
    pub(super) revision: Revision,
    /// The partitions that the subscriber must receive again, each with the position to go back to.
    pub(super) rewind_positions: Vec<(String, Position)>,
    /// If a survey has found that the subscription does not exist, each log with the position at which to create it.
    pub(super) creation_positions: Vec<(Log, Position)>,
}

/// Builds a [`Decision`], one partition at a time.
struct Comparison<'a> {
    input: &'a Input<'a>,
    /// Hands out a draft of each partition's mark.
    marks: OwnMarks<'a>,
    decision: Decision,
}

impl<'a> Comparison<'a> {
    fn new(input: &'a Input<'a>) -> Self {
        Self { input, marks: OwnMarks::new(input), decision: Decision::default() }
    }

    fn decide_for_surveyed_log(&mut self, log: &'a Log, mark_before_survey: Option<&Mark>) -> Result<(), StaleSurvey> {
        // A replica at the former address may have moved its mark past the surveyed group, on the same server.
        let has_moved = self.marks.has_moved_without_identity(&log.partition);
        if has_moved && mark_before_survey.is_some() {
            return Err(StaleSurvey);
        }

        // A move must be recorded before the group is created, after which it could pass for the former one.
        let inherited = self.marks.inherited_draft(log);
        if inherited.is_none() && !has_moved && self.is_new_with_backlog(log) {
            // Store no mark yet. If the oldest messages expired before the first batch, a mark at the log's start would
            // report them as a gap. The first batch creates the mark instead.
            self.decision.creation_positions.push((log.clone(), log.start));
            return Ok(());
        }

        let Some(mut draft) = inherited.or_else(|| self.marks.draft(&log.partition, log.cursor)) else { return Ok(()) };
        draft.apply_survey(log, mark_before_survey)?;
        let stored_until = self.catch_up_with_subscriber(&log.partition, draft);

        if is_subscription_missing(log) {
            self.decision.creation_positions.push((log.clone(), stored_until));
        }
        Ok(())
    }

    /// Moves a mark past the deleted messages, and on to where the subscriber resumes. If the database may have lost
    /// the messages in between, has the subscriber rewind to the mark instead.
    ///
    /// Adds the result to the decision, and returns the mark's final position.
    fn catch_up_with_subscriber(&mut self, partition: &str, mut draft: MarkDraft<'_>) -> Position {
        for deletion in self.input.pending.deletions_in(partition) {
            draft.apply_deletion(deletion);
        }

        if let Some(resume_span) = self.input.pending.resume_span_in(partition) {
            if draft.must_rewind(resume_span) {
                self.decision.rewind_positions.push((partition.to_owned(), draft.mark.stored_until));
            } else {
                draft.resume_after(resume_span);
            }
        }

        let stored_until = draft.mark.stored_until;
        self.marks.add_changes(draft, &mut self.decision.revision);
        stored_until
    }

    /// Whether the subscription has no mark, and will be created at the beginning of its only log, which has messages.
    ///
    /// Several partitions must get their marks together, or the later ones would seem to have been added.
    fn is_new_with_backlog(&self, log: &Log) -> bool {
        let has_never_stored = self.marks.is_empty();
        // The cursor of a missing subscription is where its configuration would have it start.
        let would_start_at_beginning = log.cursor == Cursor::Missing(log.start);
        let has_messages = log.start < log.end;

        self.input.broker.logs.len() == 1 && has_never_stored && would_start_at_beginning && has_messages
    }

    /// Whether a batch may come from another log than the partition's `mark` is for. Only a survey can decide whether
    /// the log was recreated.
    fn batch_needs_new_survey(&self, partition: &str, mark: &Mark) -> bool {
        let broker = self.input.broker;

        // No survey has compared the stored identities with the broker's yet. The logs of one topic have the same
        // identity, so the marks of the other partitions count too.
        if !broker.is_known {
            return self.marks.has_any_log_identity();
        }

        match broker.logs.get(partition) {
            Some(surveyed) => is_for_other_log(mark, surveyed),
            // The last survey has not seen this partition. Another survey helps only if the broker has identities.
            None => broker.has_log_identities(),
        }
    }
}
