//! Decides which aggregates the reads of new events skip, so that they reach others sooner.
//!
//! An aggregate becomes unwanted once many of its events have been spilled. Its new events would only be spilled too.

use outbox_core::Unwanted;

use crate::engine::event::AggregateHash;

/// The maximum number of unwanted aggregates, because the store compares each row with all of them.
const MAX_UNWANTED: usize = 100;

/// The unwanted aggregates.
#[derive(Debug, Default)]
pub(super) struct UnwantedList {
    aggregates: Vec<AggregateHash>,
}

impl UnwantedList {
    /// Counts a spilled event. Its aggregate becomes unwanted once its `count` has reached `threshold`.
    pub(super) fn record_spill(&mut self, aggregate: AggregateHash, count: &mut SpillCount, threshold: usize) {
        count.events += 1;

        if count.events >= threshold && !count.is_unwanted && self.aggregates.len() < MAX_UNWANTED {
            count.is_unwanted = true;
            self.aggregates.push(aggregate);
        }
    }

    /// Removes an aggregate that has no spilled events any more.
    pub(super) fn remove(&mut self, aggregate: AggregateHash, count: SpillCount) {
        if count.is_unwanted {
            self.aggregates.retain(|other| *other != aggregate);
        }
    }

    /// Tells a read which aggregates it may skip, and above which ID.
    pub(super) fn for_read(&self, first_spilled_id: impl Fn(AggregateHash) -> Option<i64>) -> Unwanted {
        // An event may be skipped only if it comes after a spilled one of its aggregate. The store takes one ID for all
        // aggregates, so that must be the highest of their first spilled IDs.
        let highest_first_id = self.aggregates.iter().copied().filter_map(first_spilled_id).max();

        // The store calls an aggregate a key. Without any, no ID may be skipped.
        Unwanted { keys: self.aggregates.clone(), above: highest_first_id.unwrap_or(i64::MAX) }
    }
}

/// How many events one aggregate has spilled lately.
#[derive(Debug, Default)]
pub(super) struct SpillCount {
    events: usize,
    /// Whether the aggregate is in the [`UnwantedList`]. This saves searching the list for each event.
    is_unwanted: bool,
}

impl SpillCount {
    /// Counts from zero again. An aggregate that is unwanted stays so.
    pub(super) fn restart(&mut self) {
        self.events = 0;
    }
}
