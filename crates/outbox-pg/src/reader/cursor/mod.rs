//! Remembers how far the reads of a route's events have got, so that none is skipped or returned twice. No I/O.
//!
//! The table has been scanned up to the cursor's position, an ID. To find late commits, a read starts at the
//! lower of the position and the watermark, and excludes the events that were already returned.
//!
//! With the watermark at 7 and the position at 9, a read scans 8 and 9 again. No event is skipped, because every event
//! at or below both IDs has been returned, and the position moves only to an ID that a read has scanned up to.
//!
//! A returned event stays in the relay's memory until it is deleted or spilled. Sampled and quick reads exclude it
//! in either case. Only a refill returns a spilled event again.

mod bounds;
mod returned;

use tokio::time::Instant;

pub(crate) use self::bounds::{Bounds, ReadEnd};
use self::returned::ReturnedIds;
use crate::reader::watermark::{LockHolder, Snapshot, Watermark};

/// The number of IDs that may be allocated after a sample before the next one is needed. Only a sample advances the
/// watermark, so every quick read until then scans all of these IDs again.
const MAX_UNSAMPLED_IDS: i64 = 1_000;

/// The maximum number of IDs that a quick read excludes. They are sent as text.
const MAX_QUICK_EXCLUDED: usize = 1_000;

/// How far one route's reader has got.
///
/// - A sampled read calls `add_sample`, `sampled_bounds` and `advance_after_sampled_read`.
/// - A quick read calls `quick_bounds` and `advance_after_quick_read`.
#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone, PartialEq, Eq, Hash))]
pub(crate) struct Cursor {
    /// The ID up to which the table has been scanned. It can move back: see `advance_after_sampled_read`.
    position: i64,
    watermark: Watermark,
    returned: ReturnedIds,
    /// The last read scanned to the end of the table.
    is_caught_up: bool,
}

impl Cursor {
    /// Records the sample that precedes a sampled read: the sequence's value, and the transactions that were inserting.
    pub(crate) fn add_sample(&mut self, sequence: i64, writers: Vec<LockHolder>, now: Instant) {
        self.watermark.add_sample(sequence, writers, now);
    }

    /// Returns the bounds of a sampled read in this snapshot, which must have been taken after the latest sample.
    /// Without `max_ids`, a limit on the number of IDs to scan, the read goes to the end of the table.
    pub(crate) fn sampled_bounds(&self, snapshot: &Snapshot, max_ids: Option<i64>) -> Bounds {
        Bounds::of_new_events(self.position, &self.watermark, &self.returned, snapshot, max_ids)
    }

    /// Advances the watermark and the position after a sampled read has returned `ids`, in ascending order. Returns the
    /// number of late commits among them.
    pub(crate) fn advance_after_sampled_read(&mut self, snapshot: &Snapshot, ids: &[i64], end: ReadEnd) -> usize {
        let late = self.count_late(ids);
        let last = ids.last().copied().unwrap_or(self.position);

        self.watermark.advance(snapshot);

        self.is_caught_up = end == ReadEnd::EndOfTable;
        self.position = match end {
            // The position can move back here. Suppose that it is 90, and a read from 10 stops at 50. The watermark may
            // have advanced to 80, so only a position of 50 makes the next read scan 51 to 80.
            ReadEnd::PageLimit => last,

            // The read was allowed to scan only up to `through`. The position can move back for the same reason.
            ReadEnd::RangeLimit(through) => through,

            // The read only looked for late commits, and scanned all the way up to the position. Nothing is left below.
            ReadEnd::EndOfLookBack => self.position.max(last),

            // The last returned ID can be far behind, if the later rows belong to other routes or were deleted. They
            // have all been scanned, so the position can move up to the watermark. Later reads then avoid those rows.
            ReadEnd::EndOfTable => self.position.max(last).max(self.watermark.get()),
        };

        self.mark_in_memory(ids);

        // A spilled ID is kept only to exclude it from reads of new events, so it is not needed below their start.
        self.returned.forget_spilled_through(self.next_read_start());
        late
    }

    /// Returns the bounds of a quick read, or `None` if the next read must be sampled.
    pub(crate) fn quick_bounds(&self) -> Option<QuickBounds> {
        if !self.is_caught_up {
            return None;
        }

        let after = self.next_read_start();
        let excluded = self.returned.all_above(after);
        if excluded.len() > MAX_QUICK_EXCLUDED {
            return None;
        }

        Some(QuickBounds {
            after,
            excluded,
            max_sequence: self.watermark.sampled_sequence().saturating_add(MAX_UNSAMPLED_IDS),
            needs_snapshot: self.watermark.long_writer_count() > 0,
        })
    }

    /// A quick read is invalid if its snapshot shows that a long writer has ended, because that writer's events may be
    /// below the start of the read.
    pub(crate) fn must_discard_quick_read(&self, snapshot: &Snapshot) -> bool {
        self.watermark.has_ended_long_writer(snapshot)
    }

    /// Records the `ids` of a quick read that reached the end of the table, in ascending order. Returns the number of
    /// late commits among them. The watermark stays, because the read had no sample.
    pub(crate) fn advance_after_quick_read(&mut self, ids: &[i64]) -> usize {
        let late = self.count_late(ids);
        let last = ids.last().copied().unwrap_or(self.position);

        self.position = self.position.max(last);
        self.mark_in_memory(ids);
        late
    }

    /// Returns the ID above which the next read starts, unless a long writer has ended.
    fn next_read_start(&self) -> i64 {
        self.watermark.get().min(self.position)
    }

    /// Counts the ascending `ids` that the position had already passed when their events committed.
    fn count_late(&self, ids: &[i64]) -> usize {
        ids.iter().take_while(|id| **id <= self.position).count()
    }

    /// Records that a read of any kind has returned these events, so that the relay has them in memory.
    pub(crate) fn mark_in_memory(&mut self, ids: &[i64]) {
        self.returned.mark_in_memory(ids);
    }

    /// Stops excluding these events from reads, because the relay has deleted them or left them to another relay.
    pub(crate) fn forget(&mut self, ids: &[i64]) {
        self.returned.forget(ids);
    }

    pub(crate) fn mark_spilled(&mut self, ids: &[i64]) {
        self.returned.mark_spilled(ids);
    }

    /// Returns the bounds of a refill. It excludes only the events that are in memory.
    pub(crate) fn refill_bounds(&self, after: i64) -> Bounds {
        Bounds::open_ended(after, self.returned.in_memory_above(after))
    }

    /// Resets the position to zero after the relay has taken over aggregates from another relay. Earlier reads have
    /// filtered out their events, so the table must be scanned again. The watermark covers all aggregates, and stays.
    ///
    /// Spilled events are returned again, because it is not recorded to which aggregates they belong.
    pub(crate) fn rewind(&mut self) {
        self.position = 0;
        self.returned.forget_all_spilled();
        self.is_caught_up = false;
    }

    /// Returns the highest ID that the sweep may check. Every event up to that ID has been returned, and no new one can
    /// appear there, not even from a long writer.
    pub(crate) fn sweep_limit(&self) -> i64 {
        self.watermark.below_long_writers().min(self.position)
    }

    /// Whether this ID is not recorded as returned. If a sweep finds such an event, either the reads have missed it, or
    /// it was spilled and reads of new events no longer scan its ID.
    pub(crate) fn is_untracked(&self, id: i64) -> bool {
        !self.returned.contains(id)
    }

    pub(crate) fn position(&self) -> i64 {
        self.position
    }

    pub(crate) fn watermark(&self) -> &Watermark {
        &self.watermark
    }
}

/// The bounds of a quick read, which scans from `after` to the end of the table.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(test, derive(Hash))]
pub(crate) struct QuickBounds {
    pub(crate) after: i64,
    pub(crate) excluded: Vec<i64>,
    /// If the sequence is above this value, the read scans nothing and a sampled read must follow.
    pub(crate) max_sequence: i64,
    /// There are long writers, whose end only the read's snapshot shows.
    pub(crate) needs_snapshot: bool,
}

#[cfg(test)]
mod tests;

#[cfg(test)]
mod unit_tests;
