//! Tells from the server's counters whether a stream has lost entries. No I/O.
//!
//! Trimming removes a stream's oldest entries. An entry is lost if it is removed before the consumer group has
//! delivered it, and the subscriber reports that to the application as a `Deletion`.
//!
//! An entry's ID is a time and a sequence number, so a hole between two IDs does not show whether entries are missing.
//! Counters do: if the stream has removed 5 entries and the group has read only 3, then 2 were lost.

use outbox_core::Deletion;

use super::id::{EntryId, PARTITION};
use super::info::{GroupInfo, StreamInfo};

/// Compares the number of entries that a stream has removed with the number that its group has read.
#[derive(Debug, Default)]
pub(super) struct LossDetector {
    /// By how much the group's `entries_read` is too low. Redis 7.0 never adds lost entries to that counter, so the
    /// same loss would show again and again.
    drift: u64,
    /// The number of removed entries when a loss was last reported.
    removed_when_reported: u64,
}

impl LossDetector {
    /// Returns the range after the group's position in which entries were lost, if there is one. A certain loss is
    /// returned only once. If the group is at the stream's end, this measures [`Self::drift`] instead.
    ///
    /// `group` is the state from before the delivery of `batch`, which may be empty.
    pub(super) fn find_new_loss(
        &mut self,
        group: GroupInfo,
        stream: StreamInfo,
        batch: &[EntryId],
        pace: Pace,
    ) -> Option<Deletion> {
        if group.last_delivered >= stream.last_generated {
            self.measure_drift(group, stream);
            return None;
        }

        // A lost entry would lie after the group's position, but before both the stream's oldest entry and the batch.
        let from = group.last_delivered.next();
        let until = batch.first().map_or(stream.kept_from(), |first| stream.kept_from().min(*first));
        if until <= from || stream.is_complete() {
            return None;
        }

        // Without counters, a loss can only be suspected. A group that has never read an entry has missed none.
        let (Some(removed), Some(read)) = (stream.removed(), group.entries_read) else {
            let is_new_group = group.last_delivered == EntryId::ZERO;
            if pace == Pace::KeptUp || is_new_group {
                return None;
            }
            return Some(possible_loss(from, until));
        };

        // `read` does not include the batch, some of whose entries may have been removed since their delivery.
        let delivered_then_removed = batch.iter().filter(|id| **id < stream.kept_from()).count() as u64;
        let accounted_for = read + self.drift + delivered_then_removed;
        let is_already_reported = removed == self.removed_when_reported;
        if removed <= accounted_for || is_already_reported {
            return None;
        }

        self.removed_when_reported = removed;
        Some(certain_loss(from, until))
    }

    /// A group at the stream's end has nothing left to read, so any difference between the counters is drift.
    fn measure_drift(&mut self, group: GroupInfo, stream: StreamInfo) {
        if let (Some(added), Some(read)) = (stream.entries_added, group.entries_read) {
            self.drift = added.saturating_sub(read);
        }
    }
}

/// Whether a group has kept up with its stream. On a server without counters, that is the only evidence against a loss.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Pace {
    /// The group ran out of new entries a moment ago, and has no backlog now.
    KeptUp,
    MayHaveLagged,
}

fn certain_loss(from: EntryId, until: EntryId) -> Deletion {
    let is_certain = true;
    Deletion::new(PARTITION, Some(from.into()), until.into(), is_certain)
}

/// Reports a removed range of IDs, which may or may not have held unread entries.
pub(super) fn possible_loss(from: EntryId, until: EntryId) -> Deletion {
    let is_certain = false;
    Deletion::new(PARTITION, Some(from.into()), until.into(), is_certain)
}

/// Reports that everything before `until` is gone, for when it is unknown how far the group had read.
///
/// The application then compares `until` with the position that it has stored. If it has none, it sees no loss.
pub(super) fn possible_loss_before(until: EntryId) -> Deletion {
    let is_certain = false;
    Deletion::new(PARTITION, None, until.into(), is_certain)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(time: u64) -> EntryId {
        EntryId::parse(&format!("{time}-0")).unwrap()
    }

    /// Entries 1 to 10 were added, and the group has read three.
    fn certainty(first: u64, has_counters: bool, batch: &[EntryId], has_kept_up: bool) -> Option<bool> {
        let entries_read = has_counters.then_some(3);
        let group = GroupInfo { last_delivered: id(3), pending: 0, entries_read, undelivered: None };
        let entries_added = has_counters.then_some(10);
        let stream = StreamInfo { length: 11 - first, first: Some(id(first)), last_generated: id(10), entries_added };
        let pace = if has_kept_up { Pace::KeptUp } else { Pace::MayHaveLagged };
        LossDetector::default().find_new_loss(group, stream, batch, pace).map(|deletion| deletion.is_certain)
    }

    #[test]
    fn only_entries_that_were_not_delivered_are_lost() {
        assert_eq!(certainty(3, true, &[], false), None);
        assert_eq!(certainty(4, true, &[], false), None);
        assert_eq!(certainty(5, true, &[], true), Some(true));
        assert_eq!(certainty(6, true, &[id(4), id(5), id(6)], false), None);
        assert_eq!(certainty(6, true, &[id(5), id(6)], false), Some(true));
    }

    #[test]
    fn server_without_counters_can_only_suspect_a_loss() {
        assert_eq!(certainty(3, false, &[], false), None);
        assert_eq!(certainty(4, false, &[], false), Some(false));
        assert_eq!(certainty(4, false, &[], true), None);
    }
}
