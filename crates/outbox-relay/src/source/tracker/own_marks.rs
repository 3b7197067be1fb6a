//! Hands out changeable copies of one subscription's marks, and collects the changes to store. No I/O.
//!
//! A mark is kept under the subscription's name. A renamed subscription therefore has several marks in a partition, and
//! the furthest one counts.

use std::collections::BTreeMap;

use outbox_core::{Cursor, Log};
use outbox_pg::unstable::{Mark, Revision};

use super::first_mark::UnmarkedPartition;
use super::input::Input;
use super::lineage;
use super::log_change::{is_subscription_missing, log_identity};
use super::partition::{Conditions, MarkDraft};

/// The marks of one subscription, as a checkpoint has read them.
pub(super) struct OwnMarks<'a> {
    input: &'a Input<'a>,
    /// By partition.
    furthest_marks: BTreeMap<&'a str, &'a Mark>,
    conditions: Conditions<'a>,
}

impl<'a> OwnMarks<'a> {
    pub(super) fn new(input: &'a Input<'a>) -> Self {
        let furthest_marks = lineage::furthest_marks(input.names, input.all_marks, &input.broker.logs);

        let conditions = Conditions {
            current_server: &input.all_marks.server,
            expects_subscription_ahead: input.broker.drops_acknowledged,
        };

        Self { input, furthest_marks, conditions }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.furthest_marks.is_empty()
    }

    /// Whether the subscription has just come from another server, and the log of `partition` has no identity that
    /// would show it.
    pub(super) fn has_moved_without_identity(&self, partition: &str) -> bool {
        let Input { names, all_marks, broker, .. } = self.input;

        let lacks_identity = broker.logs.get(partition).is_some_and(|log| log.identity.is_none());
        lacks_identity && self.is_empty() && lineage::has_marks_elsewhere(&names.own, all_marks)
    }

    /// Whether any mark says which stream or topic it is a position in.
    pub(super) fn has_any_log_identity(&self) -> bool {
        self.furthest_marks.values().any(|mark| log_identity(mark).is_some())
    }

    /// Returns a changeable copy of the partition's stored mark, or else its first mark. `cursor` is the subscription's
    /// place in the partition. Returns `None` if there is no mark, and nothing shows where the first one belongs.
    pub(super) fn draft(&self, partition: &'a str, cursor: Cursor) -> Option<MarkDraft<'a>> {
        match self.furthest_marks.get(partition) {
            Some(&stored) => {
                // The mark may have been stored under a former name of the subscription.
                let Input { names, all_marks, broker, .. } = self.input;
                let mark = Mark { subscription: names.own.clone(), ..stored.clone() };
                let mut draft = MarkDraft::new(mark, self.conditions);

                if let Some(log) = broker.logs.get(partition)
                    && lineage::may_predate_move(stored, &names.own, all_marks, log)
                {
                    draft.record_gap_of_unknown_range();
                }
                Some(draft)
            }
            None => self.first_mark(partition, cursor),
        }
    }

    /// Returns the first mark of a renamed group, which continues where the former one has stopped. Returns `None`
    /// unless the subscription is new, both here and at the broker, and a former one has a mark in `log`.
    pub(super) fn inherited_draft(&self, log: &Log) -> Option<MarkDraft<'a>> {
        if !self.is_empty() || !is_subscription_missing(log) {
            return None;
        }
        let former = lineage::mark_of_former_group(self.input.names, self.input.all_marks, log)?;

        // Replicas with the former group may have stored more since the survey.
        let stored_until = former.stored_until.min(log.end);
        let mark = Mark { subscription: self.input.names.own.clone(), stored_until, ..former.clone() };
        Some(MarkDraft::new(mark, self.conditions))
    }

    fn first_mark(&self, partition: &'a str, cursor: Cursor) -> Option<MarkDraft<'a>> {
        let unmarked = UnmarkedPartition {
            partition,
            subscription: &self.input.names.own,
            furthest_marks: &self.furthest_marks,
            logs: &self.input.broker.logs,
            ranges: self.input.pending,
            conditions: self.conditions,
        };
        let mut draft = unmarked.first_mark(cursor)?;

        if self.has_moved_without_identity(partition) {
            draft.mark.log = Some(self.input.names.own.clone());
        }
        Some(draft)
    }

    /// Adds a draft's changes to `revision`, which is what the checkpoint writes to the database.
    pub(super) fn add_changes(&self, draft: MarkDraft<'_>, revision: &mut Revision) {
        let MarkDraft { mark, jumps, was_reset, .. } = draft;

        // If the stream or topic was recreated or truncated, the marks under the former names must be reset too. They
        // are positions in the old one, and one of them could otherwise count as the furthest.
        if was_reset {
            for former in self.marks_under_former_names(&mark.partition) {
                revision.marks.push(Mark { subscription: former.subscription.clone(), ..mark.clone() });
            }
        }

        // The jumps are the ranges that the mark has passed although their messages were not stored.
        revision.jumps.extend(jumps);

        let stored = self.furthest_marks.get(mark.partition.as_str()).copied();
        if stored != Some(&mark) {
            revision.marks.push(mark);
        }
    }

    fn marks_under_former_names(&self, partition: &str) -> Vec<&'a Mark> {
        let Input { names, all_marks, broker, .. } = self.input;

        let mut marks = lineage::marks_under_all_names(names, all_marks, &broker.logs);
        marks.retain(|mark| mark.partition == partition && mark.subscription != names.own);
        marks
    }
}
