//! Hands out changeable copies of one subscription's watermarks, and collects the changes to store. No I/O.
//!
//! A watermark is kept under the subscription's name. A renamed subscription therefore has several watermarks in a
//! partition, and the furthest one counts.

use std::collections::BTreeMap;

use outbox_core::{Cursor, Log};
use outbox_pg::unstable::{Revision, Watermark};

use super::first_watermark::UntrackedPartition;
use super::input::Input;
use super::lineage;
use super::log_change::{is_subscription_missing, log_identity};
use super::partition::{Conditions, WatermarkDraft};

/// The watermarks of one subscription, as a checkpoint has read them.
pub(super) struct OwnWatermarks<'a> {
    input: &'a Input<'a>,
    /// By partition.
    furthest_watermarks: BTreeMap<&'a str, &'a Watermark>,
    conditions: Conditions<'a>,
}

impl<'a> OwnWatermarks<'a> {
    pub(super) fn new(input: &'a Input<'a>) -> Self {
        let furthest_watermarks = lineage::furthest_watermarks(input.names, input.all_watermarks, &input.broker.logs);

        let conditions = Conditions {
            current_server: &input.all_watermarks.server,
            expects_subscription_ahead: input.broker.drops_acknowledged,
        };

        Self { input, furthest_watermarks, conditions }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.furthest_watermarks.is_empty()
    }

    /// Whether the subscription has just come from another server, and the log of `partition` has no identity that
    /// would show it.
    pub(super) fn has_moved_without_identity(&self, partition: &str) -> bool {
        let Input { names, all_watermarks, broker, .. } = self.input;

        let lacks_identity = broker.logs.get(partition).is_some_and(|log| log.identity.is_none());
        lacks_identity && self.is_empty() && lineage::has_watermarks_elsewhere(&names.own, all_watermarks)
    }

    /// Whether any watermark says which stream or topic it is a position in.
    pub(super) fn has_any_log_identity(&self) -> bool {
        self.furthest_watermarks.values().any(|watermark| log_identity(watermark).is_some())
    }

    /// Returns a changeable copy of the partition's stored watermark, or else its first one. `cursor` is the
    /// subscription's place in the partition. Returns `None` if there is no watermark, and nothing shows where the
    /// first one belongs.
    pub(super) fn draft(&self, partition: &'a str, cursor: Cursor) -> Option<WatermarkDraft<'a>> {
        match self.furthest_watermarks.get(partition) {
            Some(&stored) => {
                // The watermark may have been stored under a former name of the subscription.
                let Input { names, all_watermarks, broker, .. } = self.input;
                let watermark = Watermark { subscription: names.own.clone(), ..stored.clone() };
                let mut draft = WatermarkDraft::new(watermark, self.conditions);

                if let Some(log) = broker.logs.get(partition)
                    && lineage::may_predate_move(stored, &names.own, all_watermarks, log)
                {
                    draft.record_gap_of_unknown_range();
                }
                Some(draft)
            }
            None => self.first_watermark(partition, cursor),
        }
    }

    /// Returns the first watermark of a renamed group, which continues where the former one has stopped. Returns `None`
    /// unless the subscription is new, both here and at the broker, and a former one has a watermark in `log`.
    pub(super) fn inherited_draft(&self, log: &Log) -> Option<WatermarkDraft<'a>> {
        if !self.is_empty() || !is_subscription_missing(log) {
            return None;
        }
        let former = lineage::watermark_of_former_group(self.input.names, self.input.all_watermarks, log)?;

        // Replicas with the former group may have stored more since the survey.
        let stored_until = former.stored_until.min(log.end);
        let watermark = Watermark { subscription: self.input.names.own.clone(), stored_until, ..former.clone() };
        Some(WatermarkDraft::new(watermark, self.conditions))
    }

    fn first_watermark(&self, partition: &'a str, cursor: Cursor) -> Option<WatermarkDraft<'a>> {
        let untracked = UntrackedPartition {
            partition,
            subscription: &self.input.names.own,
            furthest_watermarks: &self.furthest_watermarks,
            logs: &self.input.broker.logs,
            ranges: self.input.pending,
            conditions: self.conditions,
        };
        let mut draft = untracked.first_watermark(cursor)?;

        if self.has_moved_without_identity(partition) {
            draft.watermark.log = Some(self.input.names.own.clone());
        }
        Some(draft)
    }

    /// Adds a draft's changes to `revision`, which is what the checkpoint writes to the database.
    pub(super) fn add_changes(&self, draft: WatermarkDraft<'_>, revision: &mut Revision) {
        let WatermarkDraft { watermark, jumps, was_reset, .. } = draft;

        // If the stream or topic was recreated or truncated, the watermarks under the former names must be reset too.
        // They are positions in the old one, and one of them could otherwise count as the furthest.
        if was_reset {
            for former in self.watermarks_under_former_names(&watermark.partition) {
                revision.watermarks.push(Watermark { subscription: former.subscription.clone(), ..watermark.clone() });
            }
        }

        // The jumps are the ranges that the watermark has passed although their messages were not stored.
        revision.jumps.extend(jumps);

        let stored = self.furthest_watermarks.get(watermark.partition.as_str()).copied();
        if stored != Some(&watermark) {
            revision.watermarks.push(watermark);
        }
    }

    fn watermarks_under_former_names(&self, partition: &str) -> Vec<&'a Watermark> {
        let Input { names, all_watermarks, broker, .. } = self.input;

        let mut watermarks = lineage::watermarks_under_all_names(names, all_watermarks, &broker.logs);
        watermarks.retain(|watermark| watermark.partition == partition && watermark.subscription != names.own);
        watermarks
    }
}
