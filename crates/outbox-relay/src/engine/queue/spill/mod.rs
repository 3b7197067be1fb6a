//! Tracks the events that the queue has *spilled* (dropped from memory), and plans the reads that *reload* them.
//!
//! One reload serves many aggregates, and only one is in flight at a time. Each aggregate that has spilled events has a
//! [`ReloadPlan`], which holds the range of their IDs and is in one of four states:
//!
//! ```text
//! Idle ── the aggregate has space for more events ──▶ Requested ── a reload begins ──▶ Reloading
//! Idle, Requested ── its first event has to wait ──▶ Postponed ── the wait ends ──▶ Requested
//! Reloading ── the reload ends, and events are left ──▶ Idle or Postponed
//! ```
//!
//! The reload in flight may miss an event that is spilled meanwhile. The plan therefore *sets that event aside* for a
//! later reload, together with any postponement. An unordered route also does so between two reloads.

mod plan;
mod range;
mod reload;
mod sizing;
mod unwanted;

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

use foldhash::HashMap;
use outbox_core::Unwanted;
use tokio::time::Instant;

use self::plan::ReloadPlan;
pub(crate) use self::reload::Reload;
use self::reload::ReloadBuilder;
pub(super) use self::sizing::BASE_EVENT_LIMIT;
use self::sizing::{Demand, Sizing};
use self::unwanted::{SpillCount, UnwantedList};
use crate::Ordering;
use crate::engine::event::AggregateHash;

/// The maximum number of aggregates with spilled events; each costs about 100 bytes. At the limit the route stops
/// reading new events until some of those aggregates have drained.
pub(super) const MAX_SPILLED_AGGREGATES: usize = 1_000_000;

/// The aggregates that have spilled events.
#[derive(Debug)]
pub(super) struct SpillTracker {
    is_ordered: bool,
    sizing: Sizing,
    aggregates: HashMap<AggregateHash, Entry>,
    /// The aggregates with so many spilled events that reads of new events skip them.
    unwanted: UnwantedList,
    /// The aggregates whose reload was requested, oldest first. Some may since have been postponed or removed.
    requested: VecDeque<AggregateHash>,
    /// The deadlines of postponed reloads, earliest first. Some may since have been replaced or cancelled.
    postponed: BinaryHeap<Reverse<(Instant, AggregateHash)>>,
}

/// What is known of one aggregate that has spilled events.
#[derive(Debug)]
struct Entry {
    plan: ReloadPlan,
    /// How quickly the aggregate uses up its events, which decides how many it may hold in memory.
    demand: Demand,
    /// How many events it has spilled, which decides when it becomes unwanted.
    spill_count: SpillCount,
}

impl Entry {
    fn new(id: i64) -> Self {
        Self { plan: ReloadPlan::new(id), demand: Demand::default(), spill_count: SpillCount::default() }
    }
}

/// Which events are spilled.
impl SpillTracker {
    pub(super) fn new(ordering: Ordering, batch_size: usize) -> Self {
        Self::empty(ordering == Ordering::Aggregate, Sizing { batch_size, ordered_batch_budget: batch_size })
    }

    fn empty(is_ordered: bool, sizing: Sizing) -> Self {
        Self {
            is_ordered,
            sizing,
            aggregates: HashMap::default(),
            unwanted: UnwantedList::default(),
            requested: VecDeque::new(),
            postponed: BinaryHeap::new(),
        }
    }

    pub(super) fn aggregate_count(&self) -> usize {
        self.aggregates.len()
    }

    /// Whether the aggregate has a spilled event before `id`. Only for routes that keep each aggregate in order.
    pub(super) fn has_spilled_before(&self, aggregate: AggregateHash, id: i64) -> bool {
        self.plan(aggregate).is_some_and(|plan| plan.has_id_before(id))
    }

    /// Whether the aggregate spilled an event after the reload in flight began.
    pub(super) fn has_spilled_during_reload(&self, aggregate: AggregateHash) -> bool {
        self.plan(aggregate).is_some_and(ReloadPlan::has_spilled_during_reload)
    }

    /// Whether a reload of the aggregate will scan this ID.
    pub(super) fn covers(&self, aggregate: AggregateHash, id: i64) -> bool {
        self.plan(aggregate).is_some_and(|plan| plan.contains(id))
    }

    fn plan(&self, aggregate: AggregateHash) -> Option<&ReloadPlan> {
        self.aggregates.get(&aggregate).map(|entry| &entry.plan)
    }

    /// Records a spilled event. It is not read again until a reload is requested for its aggregate.
    pub(super) fn add(&mut self, aggregate: AggregateHash, id: i64) {
        let threshold = self.sizing.unwanted_threshold(self.aggregates.len());

        let entry = self
            .aggregates
            .entry(aggregate)
            .and_modify(|entry| entry.plan.add(id, self.is_ordered))
            .or_insert_with(|| Entry::new(id));
        self.unwanted.record_spill(aggregate, &mut entry.spill_count, threshold);
    }

    /// Tells a read of new events which aggregates it may skip, and above which ID.
    ///
    /// The result is valid only if no reload is in flight, because a reload moves the start of the ranges.
    pub(super) fn unwanted(&self) -> Unwanted {
        self.unwanted.for_read(|aggregate| self.plan(aggregate).map(|plan| plan.range().first))
    }

    /// Counts the events that a read has skipped as spilled.
    ///
    /// `last_seen_id` must be the last of those events, not the ID at which the read stopped. Suppose that a read skips
    /// event 10 and stops at ID 40, while the aggregate's events 20 and 30 are not committed yet. If the range ended at
    /// 40, a reload could reach its row limit at ID 25 without seeing 20. After the commit, the next reload would
    /// return 30 alone. A range that ends at 10 is safe, because an event never commits before its predecessors.
    pub(super) fn record_skipped(&mut self, aggregate: AggregateHash, last_seen_id: i64) {
        if let Some(entry) = self.aggregates.get_mut(&aggregate) {
            entry.plan.extend_to(last_seen_id);
        }
    }

    /// Stops tracking the aggregate.
    pub(super) fn remove(&mut self, aggregate: AggregateHash) {
        if let Some(entry) = self.aggregates.remove(&aggregate) {
            self.unwanted.remove(aggregate, entry.spill_count);
        }
    }

    /// Stops tracking all aggregates.
    pub(super) fn clear(&mut self) {
        *self = Self::empty(self.is_ordered, self.sizing);
    }
}

/// When they are reloaded.
impl SpillTracker {
    /// Requests a reload, if the aggregate has spilled events and its plan is idle.
    pub(super) fn request_reload(&mut self, aggregate: AggregateHash) {
        if let Some(entry) = self.aggregates.get_mut(&aggregate)
            && entry.plan.is_idle()
        {
            entry.plan.mark_requested();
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

        // The reloads and spills before the wait no longer count after it.
        entry.demand.restart_reload_count();
        entry.spill_count.restart();

        let is_new_deadline = entry.plan.postpone(until);
        if is_new_deadline {
            self.postponed.push(Reverse((until, aggregate)));
        }
    }

    /// Undoes [`postpone`](Self::postpone), because the aggregate's wait has ended before its deadline. Returns whether
    /// the aggregate has any spilled events.
    pub(super) fn reload_early(&mut self, aggregate: AggregateHash, now: Instant) -> bool {
        let Some(entry) = self.aggregates.get_mut(&aggregate) else { return false };

        if entry.plan.postponed_until().is_some() {
            entry.plan.mark_requested();
            self.requested.push_back(aggregate);
        } else {
            // The plan itself is not postponed, but it may have set the postponement aside with the event.
            entry.plan.make_set_aside_due(self.is_ordered, now);
        }
        true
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
                && entry.plan.postponed_until() == Some(until)
            {
                entry.plan.mark_requested();
                self.requested.push_back(aggregate);
            }
        }
    }

    /// Whether the aggregate has spilled events whose reload is not postponed, so that they return as soon as they fit.
    pub(super) fn will_reload(&self, aggregate: AggregateHash) -> bool {
        self.plan(aggregate).is_some_and(ReloadPlan::will_reload)
    }

    pub(super) fn has_requests(&self) -> bool {
        !self.requested.is_empty()
    }

    /// Starts one reload, for the aggregates with the oldest requests. Returns `None` if no reload is requested.
    pub(super) fn begin_reload(&mut self) -> Option<Reload> {
        let mut reload = ReloadBuilder::new(self.sizing, self.aggregates.len());

        while !reload.is_full() {
            let Some(aggregate) = self.requested.pop_front() else { break };
            if let Some(entry) = self.aggregates.get_mut(&aggregate)
                && entry.plan.is_requested()
            {
                entry.plan.mark_reloading();
                reload.add(aggregate, entry.plan.range(), entry.demand);
            }
        }

        reload.build()
    }

    /// Ends a reload, which may have stopped early at its limit. Returns the aggregates that still have spilled events:
    /// those above `scanned_through_id`, and those that were set aside.
    pub(super) fn end_reload(&mut self, reload: &Reload, scanned_through_id: i64) -> Vec<AggregateHash> {
        let mut still_spilled = Vec::new();

        for &aggregate in &reload.aggregates {
            let Some(entry) = self.aggregates.get_mut(&aggregate) else { continue };
            let Some(next_plan) = entry.plan.remaining_after(scanned_through_id, self.is_ordered) else {
                self.remove(aggregate);
                continue;
            };

            // A reload that has stopped before this aggregate's first ID does not count as one of its reloads.
            if scanned_through_id >= entry.plan.range().first {
                entry.demand.record_reload();
            }

            // A postponement that was set aside during the reload takes effect now.
            if let Some(until) = next_plan.postponed_until() {
                self.postponed.push(Reverse((until, aggregate)));
            }

            entry.plan = next_plan;
            still_spilled.push(aggregate);
        }

        still_spilled
    }
}

/// How many events an aggregate may hold in memory, which is what a reload fills it up to.
///
/// That limit starts at [`BASE_EVENT_LIMIT`] and grows with each reload. It grows further for an aggregate with
/// *ordered batches*, which are batches that carry several of its events.
impl SpillTracker {
    /// Sets how many events the aggregates with ordered batches may hold in total.
    pub(super) fn with_ordered_batch_budget(mut self, events: usize) -> Self {
        self.sizing.ordered_batch_budget = events;
        self
    }

    pub(super) fn event_limit(&self, aggregate: AggregateHash) -> usize {
        match self.aggregates.get(&aggregate) {
            Some(entry) => self.sizing.event_limit(entry.demand, self.aggregates.len()),
            None => BASE_EVENT_LIMIT,
        }
    }

    /// How many queued events keep the publisher busy while the aggregate's next ones are being reloaded.
    pub(super) fn reload_threshold(&self, aggregate: AggregateHash) -> usize {
        match self.aggregates.get(&aggregate) {
            Some(entry) => self.sizing.reload_threshold(entry.demand, self.aggregates.len()),
            None => 0,
        }
    }

    /// If the aggregate's last batch went to a consumer's handler in one call, returns how many events that handler
    /// wants per call.
    pub(super) fn handler_batch_size(&self, aggregate: AggregateHash) -> Option<usize> {
        self.aggregates.get(&aggregate)?.demand.handler_batch_size()
    }

    /// Records how many of the aggregate's events a batch took, and its [handler's size](Self::handler_batch_size).
    pub(super) fn record_batch(&mut self, aggregate: AggregateHash, events: usize, handler_batch_size: Option<usize>) {
        if let Some(entry) = self.aggregates.get_mut(&aggregate) {
            entry.demand.record_batch(events, handler_batch_size);
        }
    }

    /// Takes the higher limit away from all aggregates with ordered batches, until their next such batch.
    pub(super) fn lower_ordered_batch_limits(&mut self) {
        for entry in self.aggregates.values_mut() {
            entry.demand.forget_ordered_batch();
        }
    }

    pub(super) fn lower_to_base_limit(&mut self, aggregate: AggregateHash) {
        if let Some(entry) = self.aggregates.get_mut(&aggregate) {
            entry.demand.lower_to_base_limit();
        }
    }
}

#[cfg(test)]
mod tests;
