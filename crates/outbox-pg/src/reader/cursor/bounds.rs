//! Chooses the IDs that a read covers, and those to exclude from it. No I/O.
//!
//! A read starts at the lower of the cursor's position and the watermark. When a long writer ends, one read starts
//! lower, at the effective watermark.

use super::returned::ReturnedIds;
use crate::reader::watermark::{Snapshot, Watermark};

/// The limit on the already returned IDs that a read lists in order to exclude them. Each adds 8 bytes to the query.
/// With more, reads fetch no new events, only late commits.
///
/// Normally a few thousand IDs are excluded: the events in memory. But events that were dropped from memory add to them
/// while they are above the watermark, so the list could grow indefinitely while an open transaction holds that back.
pub(super) const MAX_EXCLUDED: usize = 100_000;

/// The upper bound of a read that scans to the end of the table.
const TABLE_END: i64 = i64::MAX;

/// The scan range of a read, `after < id <= through`, and the IDs to exclude from it.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Bounds {
    pub(crate) after: i64,
    pub(crate) excluded: Vec<i64>,
    /// [`TABLE_END`] if the read is not limited.
    pub(crate) through: i64,
    /// The read ends at the cursor's position, because more than [`MAX_EXCLUDED`] IDs are excluded.
    pub(crate) look_back_only: bool,
}

impl Bounds {
    /// Returns the bounds of a read of new events in `snapshot`. With `max_ids`, it scans at most about that many new
    /// IDs, and otherwise to the end of the table.
    pub(super) fn of_new_events(
        position: i64,
        watermark: &Watermark,
        returned: &ReturnedIds,
        snapshot: &Snapshot,
        max_ids: Option<i64>,
    ) -> Self {
        let effective_watermark = watermark.effective(snapshot);
        let after = effective_watermark.min(position);
        let excluded = returned.all_above(after);

        if is_look_back_overfull(&excluded, position) {
            return Self { after, excluded, through: position, look_back_only: true };
        }

        let Some(max_ids) = max_ids else { return Self::open_ended(after, excluded) };

        let looks_back_for_long_writer = effective_watermark < watermark.get();
        let through = if looks_back_for_long_writer {
            // This look-back is made only once, so `max_ids` may cut it short. The next read then continues it.
            after.saturating_add(max_ids)
        } else {
            // While the watermark is held back, every read repeats the same look-back. If that counted towards
            // `max_ids`, no read might reach new events.
            position.saturating_add(max_ids)
        };

        // A range that reaches the ID sequence's value is left open. Normally no rows are above that value. But if an
        // operator has set the sequence back from 900 to 100, rows 101 to 900 may exist and must be found.
        if through >= watermark.sampled_sequence() {
            return Self::open_ended(after, excluded);
        }
        Self { after, excluded, through, look_back_only: false }
    }

    /// Returns the bounds of a read that scans to the end of the table.
    pub(super) const fn open_ended(after: i64, excluded: Vec<i64>) -> Self {
        Self { after, excluded, through: TABLE_END, look_back_only: false }
    }

    /// Returns where the read has ended, given that it ran out of rows before its page was full.
    pub(crate) const fn end_if_exhausted(&self) -> ReadEnd {
        if self.look_back_only {
            ReadEnd::EndOfLookBack
        } else if self.through == TABLE_END {
            ReadEnd::EndOfTable
        } else {
            ReadEnd::RangeLimit(self.through)
        }
    }
}

/// Whether the look-back has so many `excluded` IDs that reads must stop at the position, until the watermark has
/// advanced.
///
/// IDs above the position, which exist after it has moved back, do not count. Suppose that they did, and that there
/// were too many of them. Every read would then stop at the position, so it could never move past those IDs.
fn is_look_back_overfull(excluded: &[i64], position: i64) -> bool {
    excluded.iter().filter(|id| **id <= position).count() > MAX_EXCLUDED
}

/// Where a read ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadEnd {
    /// The read's page was full: it reached its row or byte limit.
    PageLimit,
    /// The read was limited to its look-back, and scanned all of that.
    EndOfLookBack,
    /// The read scanned its whole range, up to and including this ID. More rows may follow.
    RangeLimit(i64),
    /// The read scanned to the end of the table, including the rows of other routes.
    EndOfTable,
}
