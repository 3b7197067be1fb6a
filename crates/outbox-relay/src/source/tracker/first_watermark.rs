//! Decides where a partition's first watermark belongs. No message before it is still expected.
//!
//! If the watermark starts after messages that the consumer should have received, they are recorded as a possible gap.

use std::collections::BTreeMap;

use outbox_core::{Cursor, Log, Position};
use outbox_pg::unstable::{JumpKind, Watermark};

use super::lineage;
use super::partition::{Conditions, WatermarkDraft, precedes_first_batch};
use super::report::PendingRanges;

/// A partition for which a subscription has no watermark yet.
pub(super) struct UntrackedPartition<'a, 'm> {
    pub(super) partition: &'a str,
    pub(super) subscription: &'a str,
    /// The subscription's furthest watermark in each of its other partitions.
    pub(super) furthest_watermarks: &'m BTreeMap<&'a str, &'a Watermark>,
    /// What the broker holds, by partition.
    pub(super) logs: &'a BTreeMap<String, Log>,
    pub(super) ranges: &'a PendingRanges,
    pub(super) conditions: Conditions<'a>,
}

impl<'a> UntrackedPartition<'a, '_> {
    /// Creates the watermark. `cursor` is the subscription's place in the partition. `None` if nothing shows it.
    pub(super) fn first_watermark(&self, cursor: Cursor) -> Option<WatermarkDraft<'a>> {
        let next_to_read = match cursor {
            Cursor::At(next) => next,
            Cursor::Missing(configured_start) => configured_start,
            Cursor::Unknown => self.ranges.resume_span_in(self.partition)?.from,
        };

        // The watermark starts no later than `next_to_read`, because it must not pass messages that are yet to be read.
        let log_start = self.logs.get(self.partition).map_or(Position::new(0), |log| log.start);
        let first_available = log_start.min(next_to_read);

        if !self.furthest_watermarks.is_empty() {
            return Some(self.first_watermark_of_added_partition(first_available));
        }

        // Nothing before `next_to_read` is lost if the subscription is about to be created there.
        if matches!(cursor, Cursor::Missing(_)) {
            return Some(self.watermark_at(next_to_read));
        }

        // The subscription exists, but has no watermark at all. If it is past the first message, either another client
        // has read those, or the database was restored from before the consumer's first start.
        let first_expected = self.skip_expired(first_available);
        let mut draft = self.watermark_at(first_expected);
        if first_expected < next_to_read {
            draft.jump_to(next_to_read, JumpKind::PossibleGap);
        }
        Some(draft)
    }

    /// Moves `position` past the messages that expired before the subscription's first batch, which are no gap.
    fn skip_expired(&self, position: Position) -> Position {
        let expired = self.ranges.deletions_in(self.partition).filter(|deletion| precedes_first_batch(deletion));
        expired.map(|deletion| deletion.until).fold(position, Position::max)
    }

    /// Creates the watermark of a partition that has joined a subscription that already has watermarks. The consumer
    /// should get all its messages, so the watermark ends up at `first_available`, wherever the subscription is.
    fn first_watermark_of_added_partition(&self, first_available: Position) -> WatermarkDraft<'a> {
        let mut draft = if self.is_of_subscribed_topic() {
            // All messages of the new partition were meant for the consumer, so any that are gone may be a gap.
            let mut draft = self.watermark_at(Position::new(0));
            draft.jump_to(first_available, JumpKind::PossibleGap);
            draft
        } else {
            // An added topic may have had messages before it was subscribed to, and their expiry is no gap.
            self.watermark_at(first_available)
        };

        // If the database server has just changed, the partition may not be new: a restore may have lost its watermark.
        let has_server_changed =
            self.furthest_watermarks.values().all(|other| other.server != self.conditions.current_server);
        if has_server_changed {
            draft.set_unchecked();
        }
        draft
    }

    /// Whether another partition of the same topic has a watermark. The logs of one topic have the same identity.
    fn is_of_subscribed_topic(&self) -> bool {
        let logs = self.logs;
        let identity = lineage::identity(logs, self.partition);
        identity.is_some() && self.furthest_watermarks.keys().any(|other| lineage::identity(logs, other) == identity)
    }

    fn watermark_at(&self, stored_until: Position) -> WatermarkDraft<'a> {
        let identity = lineage::identity(self.logs, self.partition);

        let watermark = Watermark {
            subscription: self.subscription.to_owned(),
            partition: self.partition.to_owned(),
            stored_until,
            log: identity.map(str::to_owned),
            server: self.conditions.current_server.to_owned(),
            missing_until: None,
        };
        WatermarkDraft::new(watermark, self.conditions)
    }
}
