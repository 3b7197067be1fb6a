//! What a lane remembers between its reads: the cursor, the notes, and the ids that it has returned. Pure, so that the
//! model in the tests runs the very code that the lane runs.

use std::collections::BTreeSet;

use tokio::time::Instant;

use crate::reader::watermark::{LockHolder, Snapshot, Watermark};

/// Ids that one read may leave out, 8 bytes each on their way to the server. Ordinarily there are some thousand: the
/// relay's window and queues. Events that were dropped above `low` count too, so a writer that holds `low` back for
/// long while the relay drops much would let them grow without end.
const MAX_EXCLUDED: usize = 100_000;

/// Forward reads that may be spared one after another. An event that somebody wrote with an id of his own, above the
/// sequence, moves no sequence: the next read finds it.
const MAX_SKIPPED_READS: u32 = 4;

/// The memory of one lane.
#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone, PartialEq, Eq, Hash))]
pub(crate) struct Cursor {
    /// Every event at or below it that was visible has been returned; later ones below it are found by the look-back.
    position: i64,
    watermark: Watermark,
    /// Ids that were returned and are somewhere in the relay, or left the table a moment ago.
    known: BTreeSet<i64>,
    /// Ids above `low` that the relay dropped: no forward read returns them again.
    dropped: BTreeSet<i64>,
    /// So many forward reads may be spared: none, unless the last one has found nothing up to the end.
    skips_left: u32,
}

/// Where a read begins, and what it must leave out.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Bounds {
    pub(crate) after: i64,
    pub(crate) excluded: Vec<i64>,
    /// Read up to and with this id: to the end, but for a memory that is full, and for the reach of a filtered read.
    pub(crate) through: i64,
    /// The memory is full: late events only.
    pub(crate) look_back_only: bool,
}

/// What ended a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadEnd {
    /// A limit of rows or bytes.
    PageLimit,
    /// Nothing more was there in its snapshot.
    NoMoreRows,
    /// The reach of a filtered read: up to and with this id it has looked at everything, and there may be more.
    RangeLimit(i64),
    /// Nothing more was there for a filtered read that looked at everything, other routes' events included.
    EndOfTable,
}

impl Cursor {
    /// Takes in what a request says about earlier ones, before anything can fail.
    pub(crate) fn update_known(&mut self, forget: &[i64], dropped: &[i64]) {
        for id in forget {
            self.known.remove(id);
        }
        for id in dropped {
            if self.known.remove(id) {
                self.dropped.insert(*id);
            }
        }
    }

    /// Buckets were gained: everything is read again from zero but what is known. `low` tells what can still be committed,
    /// whosever buckets it is in, so it stays; and with the cursor below it each read begins at the cursor. What was
    /// dropped is returned once more, since nothing tells which of it lies in a gained bucket.
    pub(crate) fn rewind(&mut self) {
        self.position = 0;
        self.dropped.clear();
        self.skips_left = 0;
    }

    /// Whether a forward read would find nothing, with the sequence at this value: the last one has found nothing, every id
    /// that was handed out before it is settled, and none has been handed out since.
    pub(crate) fn can_skip_read(&self, sequence: i64) -> bool {
        self.skips_left > 0 && self.watermark.final_through() == sequence
    }

    /// A forward read was spared.
    pub(crate) fn record_skipped_read(&mut self) {
        self.skips_left = self.skips_left.saturating_sub(1);
    }

    /// Whether a look at the sequence is worth while before a forward read: it may spare that.
    pub(crate) fn is_idle(&self) -> bool {
        self.can_skip_read(self.watermark.sampled_sequence())
    }

    /// Takes down the note of the forward read that is about to be made.
    pub(crate) fn add_sample(&mut self, sequence: i64, holders: Vec<LockHolder>, now: Instant) {
        self.watermark.add_sample(sequence, holders, now);
    }

    /// Where a forward read in this snapshot begins. The snapshot must be younger than the last note. A filtered read
    /// has a reach, the ids that it may look at beyond the look-back; others go to the end.
    pub(crate) fn forward_bounds(&self, snapshot: &Snapshot, range: Option<i64>) -> Bounds {
        self.bounds(self.watermark.look_back_start(snapshot), range)
    }

    /// Where a read without a filter will begin, as long as no writer has ended that was kept aside.
    pub(crate) fn predicted_bounds(&self) -> Bounds {
        self.bounds(self.watermark.low(), None)
    }

    fn bounds(&self, look_back: i64, range: Option<i64>) -> Bounds {
        let after = look_back.min(self.position);
        // The look-back is made whole, since each read begins it anew as long as something holds `low` back. Only that
        // for a long writer that has ended is made in parts: it is made once, and the cursor is put back for it.
        let from = if look_back < self.watermark.low() { after } else { self.position };
        // Whose reach ends beyond the last id that was handed out goes to the end as well: ids above it are there when the
        // sequence was set back over a table that is not empty, however far above. Other routes' rows there are looked at by
        // each read; passing them for good would need to know where the table ends.
        let range_end = range
            .map(|range| from.saturating_add(range))
            .filter(|range_end| *range_end < self.watermark.sampled_sequence());
        let range_end = range_end.unwrap_or(i64::MAX);
        let from = after.saturating_add(1);
        let excluded: Vec<i64> = self.known.range(from..).chain(self.dropped.range(from..)).copied().collect();
        // Something holds `low` back while much is read and dropped: only late events until it has moved. What lies above
        // the cursor was returned before the lane went back to zero: it makes nothing grow, and must not stop the reads
        // that have to pass it.
        let look_back_only = excluded.iter().filter(|id| **id <= self.position).count() > MAX_EXCLUDED;
        let through = if look_back_only { self.position } else { range_end };
        Bounds { after, excluded, through, look_back_only }
    }

    /// What ended a read that began so and that no limit ended. Whether there may be more beyond its reach is
    /// told by the last note: ids above it were handed out a moment ago.
    pub(crate) fn classify_end(&self, bounds: &Bounds) -> ReadEnd {
        if bounds.look_back_only {
            ReadEnd::NoMoreRows
        } else if bounds.through < self.watermark.sampled_sequence() {
            ReadEnd::RangeLimit(bounds.through)
        } else {
            ReadEnd::EndOfTable
        }
    }

    /// The forward read has been made and has returned these ids, in order. Returns how many lay below the cursor.
    pub(crate) fn advance(&mut self, snapshot: &Snapshot, ids: &[i64], end: ReadEnd) -> usize {
        let late = ids.iter().take_while(|id| **id <= self.position).count();
        let last = ids.last().copied().unwrap_or(self.position);
        // A read with a full memory ends at the cursor.
        let was_over_limit = self.known.len() + self.dropped.len() > MAX_EXCLUDED;
        let found_nothing =
            ids.is_empty() && !was_over_limit && matches!(end, ReadEnd::NoMoreRows | ReadEnd::EndOfTable);
        self.skips_left = if found_nothing { MAX_SKIPPED_READS } else { 0 };
        // A page that did not hold everything puts the cursor back: what lies above it is read in order.
        self.position = match end {
            ReadEnd::PageLimit => last,
            ReadEnd::RangeLimit(through) => through,
            ReadEnd::NoMoreRows | ReadEnd::EndOfTable => self.position.max(last),
        };
        self.watermark.advance(snapshot);
        self.mark_returned(ids);
        if end == ReadEnd::EndOfTable {
            // Everything visible up to the note has been looked at, and `low` is at most that: with the cursor there,
            // other routes' events are not looked at again, nor where they were.
            self.position = self.position.max(self.watermark.low());
        }
        // At and below where reads begin nothing can be come across again.
        let next_start = self.watermark.low().min(self.position);
        self.dropped = self.dropped.split_off(&next_start.saturating_add(1));
        late
    }

    /// What a read of keys must leave out.
    pub(crate) fn keys_bounds(&self, after: i64) -> Bounds {
        let excluded = self.known.range(after.saturating_add(1)..).copied().collect();
        Bounds { after, excluded, through: i64::MAX, look_back_only: false }
    }

    /// These ids were returned.
    pub(crate) fn mark_returned(&mut self, ids: &[i64]) {
        for id in ids {
            self.dropped.remove(id);
            self.known.insert(*id);
        }
    }

    /// Up to here every visible event has been returned and no other can appear: what a sweep may check.
    pub(crate) fn sweep_limit(&self) -> i64 {
        self.watermark.final_through().min(self.position)
    }

    /// Whether a sweep that finds this id has found a defect, or something that the relay dropped long ago.
    pub(crate) fn is_unknown(&self, id: i64) -> bool {
        !self.known.contains(&id) && !self.dropped.contains(&id)
    }

    pub(crate) fn position(&self) -> i64 {
        self.position
    }

    pub(crate) fn watermark(&self) -> &Watermark {
        &self.watermark
    }
}

#[cfg(test)]
mod tests;

#[cfg(test)]
mod unit_tests;
