//! Compares a consumer's stored positions with its broker's, so that no message is skipped unnoticed. No I/O.
//!
//! - A *log* is the sequence of messages that the broker holds for one partition. It has an identity, which changes if
//!   its stream or topic is recreated.
//! - A *mark* is the stored position in one log. Every earlier message was stored, or lies in a gap.
//! - A *gap* is a range that a mark has passed although its messages were not stored. Operators are told of it.
//! - A *survey* reads each log's bounds, and the subscription's place in it (its *cursor*), from the broker.
//! - The subscriber also reports *ranges*: *deletions* by the broker, and *empty spans* that hold no message to store.
//!
//! The tracker calls [`decide`] after a survey, and for a batch that cannot be stored as it is. Suppose that the mark
//! is 100 and the subscriber goes on at 130:
//!
//! - Just after a restart, failover or restore, the database may have lost the commits that stored 100 to 129. The
//!   subscriber *rewinds*: it receives again from 100.
//! - Otherwise, the cause may be an operator, a former primary that still accepts writes, or a deletion that the
//!   subscriber could not see. They look alike, so the mark moves to 130 and a possible gap is recorded.

use std::collections::{BTreeMap, BTreeSet};

use outbox_core::{Cursor, Log, Position};
use outbox_pg::inbox::{Mark, Marks, Revision};

use super::first_mark::UnmarkedPartition;
use super::lineage::{self, SubscriptionNames};
use super::partition::{Conditions, MarkDraft, StaleSurvey, is_subscription_missing};
use super::report::PendingRanges;

/// Decides how the marks change, and where the subscriber continues. `all_marks` are those of all the consumer's
/// subscriptions.
pub(super) fn decide(input: &Input<'_>, all_marks: &Marks) -> Result<Decision, StaleSurvey> {
    let comparison = Comparison::new(input, all_marks);
    let mut decision = Decision::default();

    match input.trigger {
        Trigger::Survey { marks_before } => {
            // After a change of the database server, each log's end in the survey is taken as the limit of what the
            // former server can have lost. That holds only if the survey began after the change.
            if marks_before.server != all_marks.server {
                return Err(StaleSurvey);
            }

            let own_marks_before = lineage::furthest_marks(input.names, marks_before, input.logs);
            let mut partitions = input.partitions_with_ranges();
            partitions.extend(input.logs.keys().map(String::as_str));

            for partition in partitions {
                comparison.decide_after_survey(partition, own_marks_before.get(partition).copied(), &mut decision)?;
            }
        }
        Trigger::Batch => {
            for partition in input.partitions_with_ranges() {
                comparison.decide_before_batch(partition, &mut decision)?;
            }
        }
    }

    Ok(decision)
}

/// What the subscriber has reported, in a survey or with a batch.
#[derive(Debug)]
pub(super) struct Input<'a> {
    pub(super) trigger: Trigger<'a>,
    /// The subscription's name, and those of the consumer's other subscriptions.
    pub(super) names: &'a SubscriptionNames,
    /// The logs as of the last survey, by partition.
    pub(super) logs: &'a BTreeMap<String, Log>,
    /// `false` until a survey has succeeded.
    pub(super) has_surveyed: bool,
    pub(super) ranges: &'a PendingRanges,
    /// Whether the broker keeps messages after they were acknowledged.
    pub(super) keeps_messages: bool,
    /// Whether an old release, which stores messages without moving the marks, has run recently.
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

/// Why a decision is needed.
#[derive(Debug, Clone, Copy)]
pub(super) enum Trigger<'a> {
    /// A survey has just run. `marks_before` are the marks that this process knew before it asked the broker.
    Survey { marks_before: &'a Marks },
    /// A batch is about to be stored.
    Batch,
}

/// What the caller of [`decide`] must do.
#[derive(Debug, Default)]
pub(super) struct Decision {
    /// The marks and gaps to write to the database.
    pub(super) revision: Revision,
    /// The partitions that the subscriber must receive again, each with the position to go back to.
    pub(super) rewind_to: Vec<(String, Position)>,
    /// If a survey has found that the subscription does not exist, each log with the position at which to create it.
    pub(super) create_at: Vec<(Log, Position)>,
}

/// The subscriber's report, beside the marks that it is compared with.
struct Comparison<'a> {
    input: &'a Input<'a>,
    /// The marks of all the consumer's subscriptions.
    all_marks: &'a Marks,
    /// This subscription's marks, by partition.
    own_marks: BTreeMap<&'a str, &'a Mark>,
    conditions: Conditions<'a>,
}

impl<'a> Comparison<'a> {
    fn new(input: &'a Input<'a>, all_marks: &'a Marks) -> Self {
        // A renamed subscription has marks under several names. The furthest one counts.
        let own_marks = lineage::furthest_marks(input.names, all_marks, input.logs);
        let conditions = Conditions {
            current_server: &all_marks.server,
            has_identity_column: all_marks.stores_logs,
            expects_subscription_ahead: !input.keeps_messages || input.is_upgrading,
        };

        Self { input, all_marks, own_marks, conditions }
    }

    /// Adds what a survey means for one partition to `decision`.
    fn decide_after_survey(
        &self,
        partition: &str,
        mark_before_survey: Option<&Mark>,
        decision: &mut Decision,
    ) -> Result<(), StaleSurvey> {
        let Some(log) = self.input.logs.get(partition) else {
            // The survey has only ranges for this partition.
            if let Some(mut draft) = self.stored_or_first_mark(partition, Cursor::Unknown) {
                self.apply_ranges(partition, &mut draft, decision);
                self.add_to_revision(partition, draft, &mut decision.revision);
            }
            return Ok(());
        };

        if self.is_new_with_backlog(log) {
            // Store no mark yet. If the oldest messages expired before the first batch, a mark at the log's start would
            // report them as a gap. The first batch creates the mark instead.
            decision.create_at.push((log.clone(), log.start));
            return Ok(());
        }

        let Some(mut draft) = self.stored_or_first_mark(partition, log.cursor) else { return Ok(()) };
        draft.apply_survey(log, mark_before_survey)?;
        self.apply_ranges(partition, &mut draft, decision);

        if is_subscription_missing(log) {
            decision.create_at.push((log.clone(), draft.mark.stored_until));
        }

        self.add_to_revision(partition, draft, &mut decision.revision);
        Ok(())
    }

    /// Adds what must happen in one partition before a batch is stored to `decision`.
    fn decide_before_batch(&self, partition: &str, decision: &mut Decision) -> Result<(), StaleSurvey> {
        // The subscription may have moved since the last survey, so its place is unknown.
        let Some(mut draft) = self.stored_or_first_mark(partition, Cursor::Unknown) else { return Ok(()) };

        if self.may_be_from_other_log(partition, &draft) {
            return Err(StaleSurvey);
        }

        self.apply_ranges(partition, &mut draft, decision);
        self.add_to_revision(partition, draft, &mut decision.revision);
        Ok(())
    }

    /// Moves a mark over its partition's deletions and empty span, or has the subscriber rewind to the mark.
    fn apply_ranges(&self, partition: &str, draft: &mut MarkDraft<'_>, decision: &mut Decision) {
        for deletion in self.input.ranges.deletions_in(partition) {
            draft.apply_deletion(deletion);
        }

        let Some(span) = self.input.ranges.empty_span_in(partition) else { return };
        if draft.must_rewind(span) {
            decision.rewind_to.push((partition.to_owned(), draft.mark.stored_until));
        } else {
            draft.apply_empty_span(span);
        }
    }

    /// Whether the subscription is yet to be created, and will start at the beginning of a log that has messages.
    fn is_new_with_backlog(&self, log: &Log) -> bool {
        // The cursor of a missing subscription is where its configuration would have it start.
        let would_start_at_beginning = log.cursor == Cursor::Missing(log.start);
        self.own_marks.is_empty() && would_start_at_beginning && log.start < log.end
    }

    /// Whether a batch may come from another log than the partition's mark is for, as after a topic was recreated.
    fn may_be_from_other_log(&self, partition: &str, draft: &MarkDraft<'_>) -> bool {
        if let Some(surveyed) = self.input.logs.get(partition) {
            return draft.is_for_other_log(surveyed);
        }

        // The marks have identities, but there is no survey yet to compare them with.
        let marks_have_identities = self.own_marks.values().any(|mark| mark.log.is_some());
        if marks_have_identities && !self.input.has_surveyed {
            return true;
        }

        // If the last survey has identified other partitions' logs, this partition was added since, and only a new
        // survey can identify its log. Otherwise the broker reports no identities, and there is nothing to compare.
        self.input.logs.values().any(|log| log.identity.is_some())
    }

    /// Returns a draft of the partition's stored mark, or else of its first one. Returns `None` if there is no mark,
    /// and nothing shows where the first one belongs.
    fn stored_or_first_mark<'s>(&'s self, partition: &'s str, cursor: Cursor) -> Option<MarkDraft<'s>> {
        let Some(&stored) = self.own_marks.get(partition) else {
            let unmarked = UnmarkedPartition {
                partition,
                subscription: &self.input.names.own,
                other_marks: &self.own_marks,
                logs: self.input.logs,
                ranges: self.input.ranges,
                is_upgrading: self.input.is_upgrading,
                conditions: self.conditions,
            };
            return unmarked.first_mark(cursor);
        };

        // The mark may have been stored under a former name of the subscription.
        let mark = Mark { subscription: self.input.names.own.clone(), ..stored.clone() };
        Some(MarkDraft::new(mark, self.conditions))
    }

    /// Adds a draft's gaps to what is written to the database, and its mark if that has changed.
    fn add_to_revision(&self, partition: &str, draft: MarkDraft<'_>, revision: &mut Revision) {
        let MarkDraft { mark, gaps, was_reset, .. } = draft;

        // If the log was recreated or truncated, the marks under the subscription's former names must be reset too.
        // They are positions in the old log, and one of them could otherwise count as the furthest.
        if was_reset {
            for former in lineage::own_marks(self.input.names, self.all_marks, self.input.logs) {
                if former.partition == partition && former.subscription != mark.subscription {
                    revision.marks.push(Mark { subscription: former.subscription.clone(), ..mark.clone() });
                }
            }
        }

        revision.jumps.extend(gaps);
        if self.own_marks.get(partition).copied() != Some(&mark) {
            revision.marks.push(mark);
        }
    }
}
