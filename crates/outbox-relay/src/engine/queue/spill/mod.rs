//! Tracks the events that the queue has *spilled* (dropped from memory), and plans the reads that *reload* them.
//!
//! For each aggregate, only the range of its spilled IDs is kept. The queue *requests* a reload once the aggregate has
//! space for more events, or *postpones* it while the aggregate's first event cannot be published. One reload serves
//! many aggregates, and only one is in flight at a time.
//!
//! A reload fills an aggregate up to its *queue limit*, the number of events that it may hold in memory. [`Sizing`]
//! derives that limit from the aggregate's [`Demand`], which records how quickly it uses up its events. The limit grows
//! with each reload. It is also higher for an aggregate that sends several events in each batch (*ordered batches*),
//! and for one whose events go to a *batch handler*, a consumer's function that takes many events per call.

mod aggregate;
mod range;
mod sizing;

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

use foldhash::HashMap;
use outbox_core::Unwanted;
use tokio::time::Instant;

use self::aggregate::SpilledIds;
use self::range::{IdRange, union};
pub(super) use self::sizing::EVENTS_PER_KEY;
use self::sizing::{Demand, Sizing};
use crate::Ordering;
use crate::engine::event::AggregateHash;

/// The maximum number of aggregates with spilled events; each costs about 100 bytes. At the limit the route stops
/// reading new events until some of those aggregates have drained.
pub(super) const MAX_SPILLED_AGGREGATES: usize = 1_000_000;

/// The maximum number of aggregates in one reload: enough to fill a batch if each has one event.
const AGGREGATES_PER_RELOAD: usize = 1_000;

/// The maximum number of aggregates that a read may skip, because the store compares each row with all of them.
const MAX_SKIPPABLE: usize = 100;

/// The aggregates that have spilled events, each with the range of their IDs.
///
/// An aggregate is removed only when a reload that began after its last spill has covered its whole range without
/// spilling again.
///
/// A range always ends at an event that a read has seen, not at the ID where that read stopped. Suppose that a read
/// sees event 10 and stops at ID 40, while the aggregate's events 20 and 30 are not committed yet. If the range ended
/// at 40, one reload could scan up to 25 before the commit, and the next would return 30 without 20.
#[derive(Debug)]
pub(super) struct SpillTracker {
    is_ordered: bool,
    sizing: Sizing,
    aggregates: HashMap<AggregateHash, Entry>,
    /// The aggregates with so many spilled events that reads of new events skip them, to reach others sooner.
    skippable: Vec<AggregateHash>,
    /// The aggregates whose reload was requested, oldest first. Some may since have been postponed or removed.
    requested: VecDeque<AggregateHash>,
    /// The deadlines of postponed reloads, earliest first. Some may since have been replaced or cancelled.
    postponed: BinaryHeap<Reverse<(Instant, AggregateHash)>>,
}

impl SpillTracker {
    pub(super) fn new(ordering: Ordering, batch_size: usize) -> Self {
        Self::empty(ordering == Ordering::Aggregate, Sizing { batch_size, ordered_batch_budget: batch_size })
    }

    fn empty(is_ordered: bool, sizing: Sizing) -> Self {
        Self {
            is_ordered,
            sizing,
            aggregates: HashMap::default(),
            skippable: Vec::new(),
            requested: VecDeque::new(),
            postponed: BinaryHeap::new(),
        }
    }

    /// Sets how many events may be queued by all spilled aggregates that have ordered batches.
    pub(super) fn with_ordered_batch_budget(mut self, events: usize) -> Self {
        self.sizing.ordered_batch_budget = events;
        self
    }

    pub(super) fn aggregate_count(&self) -> usize {
        self.aggregates.len()
    }

    /// Whether the aggregate has a spilled event before `id`. Only for routes that keep each aggregate in order.
    pub(super) fn has_spilled_before(&self, aggregate: AggregateHash, id: i64) -> bool {
        self.aggregates.get(&aggregate).is_some_and(|entry| entry.ids.has_id_before(id))
    }

    /// Whether the aggregate spilled an event after the reload in flight began.
    pub(super) fn has_spilled_during_reload(&self, aggregate: AggregateHash) -> bool {
        self.aggregates.get(&aggregate).is_some_and(|entry| entry.ids.has_spilled_during_reload())
    }

    /// Whether a reload of the aggregate will scan this ID.
    pub(super) fn covers(&self, aggregate: AggregateHash, id: i64) -> bool {
        self.aggregates.get(&aggregate).is_some_and(|entry| entry.ids.contains(id))
    }

    /// Records a spilled event. It is not read again until a reload is requested for its aggregate.
    pub(super) fn add(&mut self, aggregate: AggregateHash, id: i64) {
        let skip_threshold = self.sizing.skip_threshold(self.aggregates.len());

        let entry = self
            .aggregates
            .entry(aggregate)
            .and_modify(|entry| entry.ids.add(id, self.is_ordered))
            .or_insert_with(|| Entry::new(id));
        entry.recent_spills += 1;

        let has_large_backlog = entry.recent_spills >= skip_threshold;
        if has_large_backlog && !entry.is_skippable && self.skippable.len() < MAX_SKIPPABLE {
            entry.is_skippable = true;
            self.skippable.push(aggregate);
        }
    }

    /// Stops tracking the aggregate.
    pub(super) fn forget(&mut self, aggregate: AggregateHash) {
        let Some(entry) = self.aggregates.remove(&aggregate) else { return };
        if entry.is_skippable {
            self.skippable.retain(|other| *other != aggregate);
        }
    }

    /// Stops tracking all aggregates.
    pub(super) fn clear(&mut self) {
        *self = Self::empty(self.is_ordered, self.sizing);
    }

    /// Tells a read of new events which aggregates it may skip, and above which ID. Each of them has a spilled event at
    /// or below that ID, so whatever is skipped extends its range.
    ///
    /// The result is valid only if no reload is in flight, because a reload moves the start of the ranges.
    pub(super) fn unwanted(&self) -> Unwanted {
        let first_ids = self
            .skippable
            .iter()
            .filter_map(|aggregate| self.aggregates.get(aggregate))
            .map(|entry| entry.ids.range().first);

        // If there is no such aggregate, no ID may be skipped.
        let above = first_ids.max().unwrap_or(i64::MAX);
        Unwanted { above, keys: self.skippable.clone() }
    }

    /// Counts the events that a read has skipped as spilled. `id` is the last of them that the read has seen.
    pub(super) fn record_skipped(&mut self, aggregate: AggregateHash, id: i64) {
        if let Some(entry) = self.aggregates.get_mut(&aggregate) {
            entry.ids.extend_to(id);
        }
    }

    /// The number of events that a spilled aggregate may hold in memory.
    pub(super) fn queue_limit(&self, aggregate: AggregateHash) -> usize {
        match self.aggregates.get(&aggregate) {
            Some(entry) => self.sizing.queue_limit(entry.demand, self.aggregates.len()),
            None => EVENTS_PER_KEY,
        }
    }

    /// How many queued events keep the publisher busy while the aggregate's next ones are being reloaded.
    pub(super) fn reload_threshold(&self, aggregate: AggregateHash) -> usize {
        match self.aggregates.get(&aggregate) {
            Some(entry) => self.sizing.reload_threshold(entry.demand, self.aggregates.len()),
            None => 0,
        }
    }

    /// If the aggregate's events go to a batch handler, returns how many that wants per call.
    pub(super) fn handler_batch_size(&self, aggregate: AggregateHash) -> Option<usize> {
        self.aggregates.get(&aggregate)?.demand.handler_batch_size()
    }

    /// Records that a batch took this many of the aggregate's events. `handler_batch_size` is set if the batch went to
    /// a batch handler.
    pub(super) fn record_batch(&mut self, aggregate: AggregateHash, events: usize, handler_batch_size: Option<usize>) {
        if let Some(entry) = self.aggregates.get_mut(&aggregate) {
            entry.demand.record_batch(events, handler_batch_size);
        }
    }

    /// Forgets which aggregates have ordered batches, so that they lose their higher queue limit.
    pub(super) fn forget_ordered_batches(&mut self) {
        for entry in self.aggregates.values_mut() {
            entry.demand.forget_ordered_batch();
        }
    }

    /// Resets the aggregate's queue limit to the minimum, because it has to wait. Its next reload is then small.
    pub(super) fn reset_queue_limit(&mut self, aggregate: AggregateHash) {
        if let Some(entry) = self.aggregates.get_mut(&aggregate) {
            entry.demand.reset_queue_limit();
        }
    }

    /// Requests a reload for the aggregate. Does nothing if it has no spilled events, or if its reload is postponed.
    pub(super) fn request_reload(&mut self, aggregate: AggregateHash) {
        if let Some(entry) = self.aggregates.get_mut(&aggregate)
            && entry.ids.is_unrequested()
        {
            entry.ids.mark_requested();
            self.requested.push_back(aggregate);
        }
    }

    /// Postpones the reload of an aggregate whose first event has just been spilled, because that event has to wait.
    /// The earlier of two deadlines is kept.
    ///
    /// A reload that was already requested is postponed too. Otherwise it would load that event only to spill it again,
    /// in a loop.
    pub(super) fn postpone(&mut self, aggregate: AggregateHash, until: Instant) {
        let Some(entry) = self.aggregates.get_mut(&aggregate) else { return };

        // After the wait, the aggregate starts with a small reload, and counts its spilled events from zero.
        entry.demand.restart_growth();
        entry.recent_spills = 0;

        let old_deadline = entry.ids.postponed_until();
        entry.ids.postpone(until);
        if entry.ids.postponed_until() != old_deadline {
            self.postponed.push(Reverse((until, aggregate)));
        }
    }

    /// Undoes [`postpone`](Self::postpone), because the aggregate's wait has ended before its deadline.
    pub(super) fn reload_early(&mut self, aggregate: AggregateHash, now: Instant) {
        let Some(entry) = self.aggregates.get_mut(&aggregate) else { return };

        if entry.ids.postponed_until().is_some() {
            entry.ids.mark_requested();
            self.requested.push_back(aggregate);
        } else {
            // The next reload is not postponed, but the event that waited may have been set aside for a later one.
            entry.ids.make_set_aside_due(self.is_ordered, now);
        }
    }

    /// When the next postponed reload is due.
    pub(super) fn next_due(&self) -> Option<Instant> {
        self.postponed.peek().map(|Reverse((until, _))| *until)
    }

    /// Requests the postponed reloads that are due.
    pub(super) fn request_due(&mut self, now: Instant) {
        while let Some(Reverse((until, aggregate))) = self.postponed.peek().copied() {
            if until > now {
                break;
            }

            self.postponed.pop();
            if let Some(entry) = self.aggregates.get_mut(&aggregate)
                && entry.ids.postponed_until() == Some(until)
            {
                entry.ids.mark_requested();
                self.requested.push_back(aggregate);
            }
        }
    }

    /// Whether the aggregate has spilled events whose reload is not postponed, so that they return as soon as they fit.
    pub(super) fn will_reload(&self, aggregate: AggregateHash) -> bool {
        self.aggregates.get(&aggregate).is_some_and(|entry| entry.ids.will_reload())
    }

    pub(super) fn has_requests(&self) -> bool {
        !self.requested.is_empty()
    }

    /// Starts one read that reloads the spilled events of the aggregates that have waited longest. It scans one range
    /// of IDs that covers them all. Returns `None` if no reload is requested.
    pub(super) fn begin_reload(&mut self) -> Option<Reload> {
        let spilled_aggregates = self.aggregates.len();

        let mut aggregates = Vec::new();
        let mut range = None;
        let mut capacity = 0_usize;
        let mut has_ordered_batches = false;

        while aggregates.len() < AGGREGATES_PER_RELOAD {
            let Some(aggregate) = self.requested.pop_front() else { break };
            let Some(entry) = self.aggregates.get_mut(&aggregate) else { continue };
            if !entry.ids.is_requested() {
                continue;
            }

            entry.ids.mark_reloading();
            aggregates.push(aggregate);
            range = union(range, Some(entry.ids.range()));
            capacity = capacity.saturating_add(self.sizing.reload_capacity(entry.demand, spilled_aggregates));
            has_ordered_batches |= entry.demand.has_ordered_batches();
        }

        let IdRange { first, last } = range?;
        let limit = if has_ordered_batches { self.sizing.max_ordered_batch_reload() } else { self.sizing.batch_size };
        // IDs are normally positive; saturate in case the table holds others.
        Some(Reload { aggregates, after: first.saturating_sub(1), through: last, max_events: capacity.min(limit) })
    }

    /// Finishes a reload that scanned all IDs up to `covered`. Events spilled during the read stay spilled. Returns the
    /// aggregates that still have spilled events.
    pub(super) fn end_reload(&mut self, reload: &Reload, covered: i64) -> Vec<AggregateHash> {
        let mut still_spilled = Vec::new();

        for &aggregate in &reload.aggregates {
            let Some(entry) = self.aggregates.get_mut(&aggregate) else { continue };
            let Some(remaining) = entry.ids.after_reload(covered, self.is_ordered) else {
                self.forget(aggregate);
                continue;
            };

            let has_reached_aggregate = covered >= entry.ids.range().first;
            if has_reached_aggregate {
                entry.demand.record_reload();
            }

            entry.ids = remaining;
            if let Some(until) = remaining.postponed_until() {
                self.postponed.push(Reverse((until, aggregate)));
            }
            still_spilled.push(aggregate);
        }

        still_spilled
    }
}

/// A read that reloads the spilled events of some aggregates, with `after < id <= through`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Reload {
    pub(crate) aggregates: Vec<AggregateHash>,
    pub(crate) after: i64,
    pub(crate) through: i64,
    pub(crate) max_events: usize,
}

/// What is known of one aggregate that has spilled events.
#[derive(Debug)]
struct Entry {
    ids: SpilledIds,
    demand: Demand,
    /// How many events were spilled since the reload was last postponed. Decides when the aggregate becomes skippable.
    recent_spills: usize,
    /// Whether the aggregate is in [`SpillTracker::skippable`].
    is_skippable: bool,
}

impl Entry {
    fn new(id: i64) -> Self {
        Self { ids: SpilledIds::new(id), demand: Demand::default(), recent_spills: 0, is_skippable: false }
    }
}

#[cfg(test)]
mod tests;
