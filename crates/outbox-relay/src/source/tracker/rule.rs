//! Compares a consumer's stored positions with its broker's, so that no message is skipped unnoticed. No I/O.
//!
//! Suppose that a watermark is 100 and the subscriber goes on at 130:
//!
//! - Just after a restart, failover or restore, the database may have lost the commits that stored 100 to 129. The
//!   subscriber rewinds to 100.
//! - Otherwise, the cause may be an operator, a former primary that still accepts writes, or a deletion that the
//!   subscriber could not see. They look alike, so the watermark jumps to 130, and records a possible gap.
//!
//! The comparison is made after each survey, and for a batch that cannot be stored as it is.
//!
//! A NATS consumer with a filter cannot see the subjects of deleted messages. It can report a possible gap for those
//! that were deleted while it was stopped or behind, within 20 s of their arrival, or by a purge up to 20 s before a
//! takeover. On Redis, trimming is uncertain within a second of another replica's read.

use outbox_core::{Cursor, Log, Position};
use outbox_pg::unstable::{Revision, Watermark, Watermarks};

use super::input::Input;
use super::lineage;
use super::log_change::{is_for_other_log, is_subscription_missing};
use super::own_watermarks::OwnWatermarks;
use super::partition::{StaleSurvey, WatermarkDraft};

/// Decides how a survey changes the watermarks, and where the subscriber continues. `before_survey` are the
/// watermarks that this process knew before it asked the broker.
///
/// Fails if the survey may be out of date, and must be repeated.
pub(super) fn decide_after_survey(input: &Input<'_>, before_survey: &Watermarks) -> Result<Decision, StaleSurvey> {
    // A survey counts only if it began after the last change of the database server. An earlier one may not have seen
    // all the messages that the former server has lost.
    if before_survey.server != input.all_watermarks.server {
        return Err(StaleSurvey);
    }

    let logs = &input.broker.logs;
    let before_survey_by_partition = lineage::furthest_watermarks(input.names, before_survey, logs);
    let mut partitions = input.pending.partitions();
    partitions.extend(logs.keys().map(String::as_str));

    let mut comparison = Comparison::new(input);
    for partition in partitions {
        if let Some(log) = logs.get(partition) {
            comparison.decide_for_surveyed_log(log, before_survey_by_partition.get(partition).copied())?;
        } else if let Some(draft) = comparison.watermarks.draft(partition, Cursor::Unknown) {
            // The subscriber has reported a position or a deletion here, but no log to compare the watermark with.
            comparison.catch_up_with_subscriber(partition, draft);
        }
    }
    Ok(comparison.decision)
}

/// Decides how the watermarks must change before a batch is stored, or where the subscriber rewinds to instead.
///
/// Fails if the batch may be from a log that the last survey has not seen.
pub(super) fn decide_before_batch(input: &Input<'_>) -> Result<Decision, StaleSurvey> {
    let mut comparison = Comparison::new(input);

    for partition in input.pending.partitions() {
        // The subscription may have moved since the last survey, so its place is unknown.
        let Some(draft) = comparison.watermarks.draft(partition, Cursor::Unknown) else { continue };

        if comparison.batch_needs_new_survey(partition, &draft.watermark) {
            return Err(StaleSurvey);
        }
        comparison.catch_up_with_subscriber(partition, draft);
    }
    Ok(comparison.decision)
}

/// What the caller must do.
#[derive(Debug, Default)]
pub(super) struct Decision {
    /// The changed watermarks and their jumps, to write to the database.
    pub(super) revision: Revision,
    /// The partitions that the subscriber must receive again, each with the position to go back to.
    pub(super) rewind_positions: Vec<(String, Position)>,
    /// If a survey has found that the subscription does not exist, each log with the position at which to create it.
    pub(super) creation_positions: Vec<(Log, Position)>,
}

/// Builds a [`Decision`], one partition at a time.
struct Comparison<'a> {
    input: &'a Input<'a>,
    /// Hands out a draft of each partition's watermark.
    watermarks: OwnWatermarks<'a>,
    decision: Decision,
}

impl<'a> Comparison<'a> {
    fn new(input: &'a Input<'a>) -> Self {
        Self { input, watermarks: OwnWatermarks::new(input), decision: Decision::default() }
    }

    fn decide_for_surveyed_log(&mut self, log: &'a Log, before_survey: Option<&Watermark>) -> Result<(), StaleSurvey> {
        // A replica at the former address may have moved its watermark past the surveyed group, on the same server.
        let has_moved = self.watermarks.has_moved_without_identity(&log.partition);
        if has_moved && before_survey.is_some() {
            return Err(StaleSurvey);
        }

        // A move must be recorded before the group is created, after which it could pass for the former one.
        let inherited = self.watermarks.inherited_draft(log);
        if inherited.is_none() && !has_moved && self.is_new_with_backlog(log) {
            // Store no watermark yet. If the oldest messages expired before the first batch, a watermark at the log's
            // start would report them as a gap. The first batch creates the watermark instead.
            self.decision.creation_positions.push((log.clone(), log.start));
            return Ok(());
        }

        let Some(mut draft) = inherited.or_else(|| self.watermarks.draft(&log.partition, log.cursor)) else {
            return Ok(());
        };
        draft.apply_survey(log, before_survey)?;
        let stored_until = self.catch_up_with_subscriber(&log.partition, draft);

        if is_subscription_missing(log) {
            self.decision.creation_positions.push((log.clone(), stored_until));
        }
        Ok(())
    }

    /// Moves a watermark past the deleted messages, and on to where the subscriber resumes. If the database may have
    /// lost the messages in between, has the subscriber rewind to the watermark instead.
    ///
    /// Adds the result to the decision, and returns the watermark's final position.
    fn catch_up_with_subscriber(&mut self, partition: &str, mut draft: WatermarkDraft<'_>) -> Position {
        for deletion in self.input.pending.deletions_in(partition) {
            draft.apply_deletion(deletion);
        }

        if let Some(resume_span) = self.input.pending.resume_span_in(partition) {
            if draft.must_rewind(resume_span) {
                self.decision.rewind_positions.push((partition.to_owned(), draft.watermark.stored_until));
            } else {
                draft.resume_after(resume_span);
            }
        }

        let stored_until = draft.watermark.stored_until;
        self.watermarks.add_changes(draft, &mut self.decision.revision);
        stored_until
    }

    /// Whether the subscription has no watermark, and will be created at the beginning of its only, non-empty log.
    ///
    /// Several partitions must get their watermarks together, or the later ones would seem to have been added.
    fn is_new_with_backlog(&self, log: &Log) -> bool {
        let has_never_stored = self.watermarks.is_empty();
        // The cursor of a missing subscription is where its configuration would have it start.
        let would_start_at_beginning = log.cursor == Cursor::Missing(log.start);
        let has_messages = log.start < log.end;

        self.input.broker.logs.len() == 1 && has_never_stored && would_start_at_beginning && has_messages
    }

    /// Whether a batch may come from another log than the partition's `watermark` is for. Only a survey can decide
    /// whether the log was recreated.
    fn batch_needs_new_survey(&self, partition: &str, watermark: &Watermark) -> bool {
        let broker = self.input.broker;

        // No survey has compared the stored identities with the broker's yet. The logs of one topic have the same
        // identity, so the watermarks of the other partitions count too.
        if !broker.is_known {
            return self.watermarks.has_any_log_identity();
        }

        match broker.logs.get(partition) {
            Some(surveyed) => is_for_other_log(watermark, surveyed),
            // The last survey has not seen this partition. Another survey helps only if the broker has identities.
            None => broker.has_log_identities(),
        }
    }
}
