//! Tracks the events that the buffer has spilled, and plans their reloads.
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
//! While a plan is `Reloading`, that reload may miss a newly spilled event. The plan therefore sets the event aside,
//! together with any postponement, and both take effect when the reload ends. An unordered route sets new events aside
//! until it has read the whole range, so that events that keep being spilled cannot starve the later ones.
//!
//! Reads of new events skip an aggregate with many spilled events, as those would only be spilled too.
//!
//! A reload ends at an event that a read has already seen. An event is never visible before its predecessor, so a late
//! commit cannot reorder the reloaded events.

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
    /// The aggregates that reads of new events skip.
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
    fn new(plan: ReloadPlan) -> Self {
        Self { plan, demand: Demand::default(), spill_count: SpillCount::default() }
    }
}

/// Which events are spilled.
impl SpillTracker {
    /// `ordered_batch_budget` is how many events the aggregates with ordered batches may hold in total.
    pub(super) fn new(ordering: Ordering, batch_size: usize, ordered_batch_budget: usize) -> Self {
        Self::empty(ordering == Ordering::Aggregate, Sizing { batch_size, ordered_batch_budget })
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

    pub(super) fn has_events_of(&self, aggregate: AggregateHash) -> bool {
        self.aggregates.contains_key(&aggregate)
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
            .and_modify(|entry| entry.plan.add(id))
            .or_insert_with(|| Entry::new(ReloadPlan::new(id, self.is_ordered)));
        self.unwanted.record_spill(aggregate, &mut entry.spill_count, threshold);
    }

    /// Tells a read of new events which aggregates it may skip, and above which ID.
    ///
    /// The result is valid only if no reload is in flight, because a reload moves the start of the ranges.
    pub(super) fn unwanted(&self) -> Unwanted {
        self.unwanted.for_read(|aggregate| self.plan(aggregate).map(|plan| plan.range().first))
    }

    /// Counts the events of an unwanted aggregate that a read has skipped as spilled.
    ///
    /// The range must end at a committed event of the aggregate, so pass the last skipped one, not the ID at which the
    /// read stopped. Events commit in order, so all those in the range are then visible. In a longer range, an event
    /// could commit after a reload has passed its ID, and the next reload would return its successor without it.
    pub(super) fn record_skipped(&mut self, aggregate: AggregateHash, last_skipped_id: i64) {
        if let Some(entry) = self.aggregates.get_mut(&aggregate) {
            entry.plan.extend_to(last_skipped_id);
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
    pub(super) fn postpone_reload(&mut self, aggregate: AggregateHash, until: Instant) {
        let Some(entry) = self.aggregates.get_mut(&aggregate) else { return };

        // After the wait, the aggregate's event limit grows from the start again, and so does its count of spills.
        entry.demand.restart_reload_count();
        entry.spill_count.restart();

        let is_new_deadline = entry.plan.postpone(until);
        if is_new_deadline {
            self.postponed.push(Reverse((until, aggregate)));
        }
    }

    /// Undoes [`postpone_reload`](Self::postpone_reload), because the aggregate's wait has ended before its deadline.
    pub(super) fn reload_early(&mut self, aggregate: AggregateHash, now: Instant) {
        let Some(entry) = self.aggregates.get_mut(&aggregate) else { return };

        if entry.plan.postponed_until().is_some() {
            entry.plan.mark_requested();
            self.requested.push_back(aggregate);
        } else {
            // The postponement may have been set aside with the event. That event cannot be requested until
            // `end_reload` has moved it into the plan's range.
            entry.plan.cancel_set_aside_delay(now);
        }
    }

    /// When the next postponed reload is due.
    pub(super) fn next_due(&self) -> Option<Instant> {
        self.postponed.peek().map(|Reverse((until, _))| *until)
    }

    /// Requests the postponed reloads that are due.
    pub(super) fn request_due_reloads(&mut self, now: Instant) {
        while let Some(&Reverse((until, aggregate))) = self.postponed.peek()
            && until <= now
        {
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
        self.plan(aggregate).is_some_and(|plan| !plan.is_or_will_be_postponed())
    }

    pub(super) fn has_requests(&self) -> bool {
        !self.requested.is_empty()
    }

    /// Starts one reload, for the aggregates with the oldest requests. Returns `None` if no reload is requested.
    ///
    /// `last_needed` gets an aggregate and its first spilled ID, and can end the range early. If that leaves nothing, the request is dropped.
    pub(super) fn begin_reload(&mut self, last_needed: impl Fn(AggregateHash, i64) -> i64) -> Option<Reload> {
        let mut reload = ReloadBuilder::new(self.sizing, self.aggregates.len());

        while !reload.is_full() {
            let Some(aggregate) = self.requested.pop_front() else { break };
            let Some(entry) = self.aggregates.get_mut(&aggregate).filter(|entry| entry.plan.is_requested()) else {
                continue;
            };

            let mut range = entry.plan.range();
            range.last = range.last.min(last_needed(aggregate, range.first));
            if range.last < range.first {
                entry.plan.mark_idle();
            } else {
                entry.plan.mark_reloading();
                reload.add(aggregate, range, entry.demand);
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
            let Some(next_plan) = entry.plan.remaining_after(scanned_through_id) else {
                // All of the aggregate's events have been reloaded.
                self.remove(aggregate);
                continue;
            };

            let has_reached_aggregate = scanned_through_id >= entry.plan.range().first;
            if has_reached_aggregate {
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
/// That limit starts at [`BASE_EVENT_LIMIT`] and doubles with each reload, up to the aggregate's share of one batch.
/// Two things raise it:
///
/// - If the aggregate's last batch was an ordered batch, its limit may grow to a few such batches, within a budget that
///   all aggregates share.
/// - If a consumer's handler takes a whole batch in one call, the limit is at least the size that this handler wants.
impl SpillTracker {
    pub(super) fn event_limit(&self, aggregate: AggregateHash) -> usize {
        match self.aggregates.get(&aggregate) {
            Some(entry) => self.sizing.event_limit(entry.demand, self.aggregates.len()),
            None => BASE_EVENT_LIMIT,
        }
    }

    /// The aggregate needs a reload once it is down to this many buffered events, which last for the time of the read.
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

    /// Whether the aggregate has spilled events, and its last batch took several of its events.
    pub(super) fn has_ordered_batches(&self, aggregate: AggregateHash) -> bool {
        self.aggregates.get(&aggregate).is_some_and(|entry| entry.demand.has_ordered_batches())
    }

    /// Records how many of the aggregate's events a batch took, and its [handler's size](Self::handler_batch_size).
    pub(super) fn record_batch(&mut self, aggregate: AggregateHash, events: usize, handler_batch_size: Option<usize>) {
        if let Some(entry) = self.aggregates.get_mut(&aggregate) {
            entry.demand.record_batch(events, handler_batch_size);
        }
    }

    /// Treats all aggregates as having no ordered batches, which lowers their limits until their next such batch.
    pub(super) fn forget_ordered_batches(&mut self) {
        for entry in self.aggregates.values_mut() {
            entry.demand.forget_ordered_batch();
        }
    }

    /// Brings one aggregate's limit back to [`BASE_EVENT_LIMIT`], because it may have to wait for long.
    pub(super) fn lower_to_base_limit(&mut self, aggregate: AggregateHash) {
        if let Some(entry) = self.aggregates.get_mut(&aggregate) {
            entry.demand.lower_to_base_limit();
        }
    }
}

#[cfg(test)]
mod tests;
