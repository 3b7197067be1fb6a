//! Compares a consumer's stored positions with its broker's, so that no message is skipped unnoticed. No I/O.
//!
//! A *log* is the sequence of messages that the broker holds for one partition, and a *mark* is the position in it up
//! to which the database has stored them. Suppose that the mark is 100 and the subscriber goes on at 130:
//!
//! - Just after a restart, failover or restore, the database may have lost the commits that stored 100 to 129. The
//!   subscriber *rewinds*: it receives again from 100.
//! - Otherwise, the cause may be an operator, a former primary that still accepts writes, or a deletion that the
//!   subscriber could not see. They look alike, so the mark *jumps* to 130, and operators are told of a possible gap.
//!
//! The comparison is made after each *survey*, which reads the logs' bounds and the subscription's place in them from
//! the broker. It is also made for a batch that cannot be stored as it is.

use std::collections::{BTreeMap, BTreeSet};

use outbox_core::{Cursor, Log, Position};
use outbox_pg::inbox::{Mark, Marks, Revision};

use super::first_mark::UnmarkedPartition;
use super::lineage::{self, SubscriptionNames};
use super::log_change::{is_for_other_log, is_subscription_missing, log_identity};
use super::partition::{Conditions, MarkDraft, StaleSurvey};
use super::report::PendingRanges;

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

    let furthest_before_survey = lineage::furthest_marks(input.names, marks_before_survey, input.logs);
    let mut partitions = input.partitions_with_ranges();
    partitions.extend(input.logs.keys().map(String::as_str));

    let mut comparison = Comparison::new(input);
    for partition in partitions {
        match input.logs.get(partition) {
            Some(log) => comparison.add_surveyed_log(log, furthest_before_survey.get(partition).copied())?,
            None => comparison.add_partition_without_log(partition),
        }
    }
    Ok(comparison.decision)
}

/// Decides how the marks must change before a batch is stored, or where the subscriber rewinds to instead.
///
/// Fails if the batch may be from a log that the last survey has not seen.
pub(super) fn decide_before_batch(input: &Input<'_>) -> Result<Decision, StaleSurvey> {
    let mut comparison = Comparison::new(input);
    for partition in input.partitions_with_ranges() {
        comparison.add_partition_of_batch(partition)?;
    }
    Ok(comparison.decision)
}

/// What the database holds, and what the subscriber has reported.
#[derive(Debug)]
pub(super) struct Input<'a> {
    /// The marks of all the consumer's subscriptions, as they are now.
    pub(super) all_marks: &'a Marks,
    /// The subscription's name, and those of the consumer's other subscriptions.
    pub(super) names: &'a SubscriptionNames,
    /// The logs as of the last survey, by partition.
    pub(super) logs: &'a BTreeMap<String, Log>,
    /// `false` until a survey has succeeded.
    pub(super) has_surveyed: bool,
    /// The ranges that the broker has deleted, and the *empty spans*. An empty span has no message to store, but says
    /// at which position the subscriber continues.
    pub(super) ranges: &'a PendingRanges,
    /// Whether the broker is known to drop messages once they are acknowledged.
    pub(super) drops_acknowledged: bool,
    /// Whether an earlier release, which stores messages without moving the marks, has run recently.
    pub(super) is_upgrading: bool,
}

impl Input<'_> {
    fn partitions_with_ranges(&self) -> BTreeSet<&str> {
        let mut partitions = BTreeSet::new();
        partitions.extend(self.ranges.empty_spans.iter().map(|span| span.partition.as_str()));
        partitions.extend(self.ranges.deletions.iter().map(|deletion| deletion.partition.as_str()));
        partitions
    }
}

/// What the caller must do.
#[derive(Debug, Default)]
pub(super) struct Decision {
    /// The changed marks and their jumps, to write to the database.
    pub(super) revision: Revision,
    /// The partitions that the subscriber must receive again, each with the position to go back to.
    pub(super) rewind_to: Vec<(String, Position)>,
    /// If a survey has found that the subscription does not exist, each log with the position at which to create it.
    pub(super) create_at: Vec<(Log, Position)>,
}

/// Builds a [`Decision`], one partition at a time.
struct Comparison<'a> {
    input: &'a Input<'a>,
    /// This subscription's marks, by partition. If it was renamed, it has several in each, and the furthest counts.
    furthest_marks: BTreeMap<&'a str, &'a Mark>,
    conditions: Conditions<'a>,
    decision: Decision,
}

impl<'a> Comparison<'a> {
    fn new(input: &'a Input<'a>) -> Self {
        let furthest_marks = lineage::furthest_marks(input.names, input.all_marks, input.logs);

        let Marks { server, stores_logs: has_identity_column, .. } = input.all_marks;
        let conditions = Conditions {
            current_server: server,
            has_identity_column: *has_identity_column,
            // Both such a broker and an earlier release move the subscription without moving the marks.
            expects_subscription_ahead: input.drops_acknowledged || input.is_upgrading,
        };

        Self { input, furthest_marks, conditions, decision: Decision::default() }
    }

    /// Decides for a partition whose log the survey has read.
    fn add_surveyed_log(&mut self, log: &'a Log, mark_before_survey: Option<&Mark>) -> Result<(), StaleSurvey> {
        if self.is_new_with_backlog(log) {
            // Store no mark yet. If the oldest messages expired before the first batch, a mark at the log's start would
            // report them as a gap. The first batch creates the mark instead.
            self.decision.create_at.push((log.clone(), log.start));
            return Ok(());
        }

        let Some(mut draft) = self.draft_mark(&log.partition, log.cursor) else { return Ok(()) };
        draft.apply_survey(log, mark_before_survey)?;
        self.apply_ranges(&log.partition, &mut draft);

        if is_subscription_missing(log) {
            self.decision.create_at.push((log.clone(), draft.mark.stored_until));
        }

        self.add_to_revision(&log.partition, draft);
        Ok(())
    }

    /// Decides for a partition for which the survey has only ranges.
    fn add_partition_without_log(&mut self, partition: &'a str) {
        let Some(mut draft) = self.draft_mark(partition, Cursor::Unknown) else { return };

        self.apply_ranges(partition, &mut draft);
        self.add_to_revision(partition, draft);
    }

    /// Decides for a partition of a batch that is about to be stored.
    fn add_partition_of_batch(&mut self, partition: &'a str) -> Result<(), StaleSurvey> {
        // The subscription may have moved since the last survey, so its place is unknown.
        let Some(mut draft) = self.draft_mark(partition, Cursor::Unknown) else { return Ok(()) };

        if self.may_be_from_other_log(partition, &draft.mark) {
            return Err(StaleSurvey);
        }

        self.apply_ranges(partition, &mut draft);
        self.add_to_revision(partition, draft);
        Ok(())
    }

    /// Moves a mark past the deleted messages, and on to where the subscriber continues. If the database may have lost
    /// the messages in between, has the subscriber rewind to the mark instead.
    fn apply_ranges(&mut self, partition: &str, draft: &mut MarkDraft<'_>) {
        for deletion in self.input.ranges.deletions_in(partition) {
            draft.apply_deletion(deletion);
        }

        let Some(span) = self.input.ranges.empty_span_in(partition) else { return };
        if draft.must_rewind(span) {
            self.decision.rewind_to.push((partition.to_owned(), draft.mark.stored_until));
        } else {
            draft.apply_empty_span(span);
        }
    }

    /// Whether the subscription has no mark in any partition, and will be created at the beginning of a log that has
    /// messages.
    fn is_new_with_backlog(&self, log: &Log) -> bool {
        let has_never_stored = self.furthest_marks.is_empty();
        // The cursor of a missing subscription is where its configuration would have it start.
        let would_start_at_beginning = log.cursor == Cursor::Missing(log.start);
        let has_messages = log.start < log.end;

        has_never_stored && would_start_at_beginning && has_messages
    }

    /// Whether a batch may come from another log than the partition's mark is for. A log gets a new *identity* when
    /// its stream or topic is recreated, and surveys read that.
    fn may_be_from_other_log(&self, partition: &str, mark: &Mark) -> bool {
        if !self.input.has_surveyed {
            // Any stored identity has yet to be compared with the broker's.
            return self.furthest_marks.values().any(|stored| log_identity(stored).is_some());
        }

        if let Some(surveyed) = self.input.logs.get(partition) {
            return is_for_other_log(mark, surveyed);
        }

        // The last survey has not seen this partition. A new one can identify its log, if the broker has identities.
        self.broker_reports_identities()
    }

    fn broker_reports_identities(&self) -> bool {
        self.input.logs.values().any(|log| log.identity.is_some())
    }

    /// Returns a changeable copy of the partition's stored mark, or else its first mark. `cursor` is the subscription's
    /// place in the partition. Returns `None` if there is no mark, and nothing shows where the first one belongs.
    fn draft_mark(&self, partition: &'a str, cursor: Cursor) -> Option<MarkDraft<'a>> {
        match self.furthest_marks.get(partition) {
            Some(&stored) => {
                // The mark may have been stored under a former name of the subscription.
                let mark = Mark { subscription: self.input.names.own.clone(), ..stored.clone() };
                Some(MarkDraft::new(mark, self.conditions))
            }
            None => self.first_mark(partition, cursor),
        }
    }

    fn first_mark(&self, partition: &'a str, cursor: Cursor) -> Option<MarkDraft<'a>> {
        let unmarked = UnmarkedPartition {
            partition,
            subscription: &self.input.names.own,
            furthest_marks: &self.furthest_marks,
            logs: self.input.logs,
            ranges: self.input.ranges,
            is_upgrading: self.input.is_upgrading,
            conditions: self.conditions,
        };
        unmarked.first_mark(cursor)
    }

    /// Adds a draft's jumps to what is written to the database, and its mark if that has changed.
    fn add_to_revision(&mut self, partition: &str, draft: MarkDraft<'_>) {
        let MarkDraft { mark, jumps, was_reset, .. } = draft;
        let revision = &mut self.decision.revision;

        // If the log was recreated or truncated, the marks under the subscription's former names must be reset too.
        // They are positions in the old log, and one of them could otherwise count as the furthest.
        if was_reset {
            for former in lineage::marks_under_all_names(self.input.names, self.input.all_marks, self.input.logs) {
                if former.partition == partition && former.subscription != mark.subscription {
                    revision.marks.push(Mark { subscription: former.subscription.clone(), ..mark.clone() });
                }
            }
        }

        revision.jumps.extend(jumps);

        let has_changed = self.furthest_marks.get(partition).copied() != Some(&mark);
        if has_changed {
            revision.marks.push(mark);
        }
    }
}
