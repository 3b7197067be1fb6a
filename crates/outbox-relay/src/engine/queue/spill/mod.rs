//! Tracks the events that the queue has *spilled* (dropped from memory), and plans the reads that *reload* them.
//!
//! For each aggregate, only the range of its spilled IDs is kept. The queue *requests* a reload once the aggregate has
//! space for more events, or *postpones* it while the aggregate's first event cannot be published. One reload serves
//! many aggregates, and only one is in flight at a time. [`State`] lists these steps, and [`sizing`] decides how many
//! events a reload brings.
//!
//! A reload reads an aggregate's range from its start. Events that must not join that range are *set aside*: those
//! that are spilled while it is being read, and on an unordered route those that wait for a second pass.
//!
//! Aggregates are identified by the store's hash of them. One that sends several of its events in each batch has
//! *ordered batches*, and may keep more events in memory.

mod sizing;

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

use foldhash::HashMap;
use outbox_core::Unwanted;
use tokio::time::Instant;

pub(super) use self::sizing::EVENTS_PER_KEY;
use self::sizing::{Demand, Sizing};
use crate::Ordering;
use crate::engine::deadline::earlier;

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
pub(super) struct Spill {
    is_ordered: bool,
    sizing: Sizing,
    aggregates: HashMap<u64, Spilled>,
    /// The aggregates with so many spilled events that reads of new events skip them, to reach others sooner.
    skippable: Vec<u64>,
    /// The aggregates that wait for a reload, oldest first. An entry is valid only in [`State::Requested`].
    requested: VecDeque<u64>,
    /// The postponed reloads, earliest first. An entry is valid only while its aggregate is postponed until that time.
    postponed: BinaryHeap<Reverse<(Instant, u64)>>,
}

impl Spill {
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

    /// Whether the aggregate has a spilled event before `id`. Only for ordered routes, which have no second pass.
    pub(super) fn has_spilled_before(&self, aggregate: u64, id: i64) -> bool {
        let Some(spilled) = self.aggregates.get(&aggregate) else { return false };
        spilled.range.first < id || spilled.during_reload().range.is_some_and(|range| range.first < id)
    }

    /// Whether the aggregate spilled an event after the reload in flight began.
    pub(super) fn has_spilled_during_reload(&self, aggregate: u64) -> bool {
        self.aggregates.get(&aggregate).is_some_and(|spilled| spilled.during_reload().range.is_some())
    }

    /// Whether `id` is in one of the aggregate's spilled ranges.
    pub(super) fn covers(&self, aggregate: u64, id: i64) -> bool {
        let Some(spilled) = self.aggregates.get(&aggregate) else { return false };
        spilled.range.contains(id) || spilled.during_reload().contains(id) || spilled.second_pass.contains(id)
    }

    /// Records a spilled event. It is not read again until [`Spill::request`] is called for its aggregate.
    pub(super) fn add(&mut self, aggregate: u64, id: i64) {
        let event = Range { first: id, last: id };
        let waits_for_second_pass = !self.is_ordered && self.aggregates.contains_key(&aggregate);
        let skip_threshold = self.sizing.skip_threshold(self.aggregates.len());
        let spilled = self.aggregates.entry(aggregate).or_insert(Spilled::new(event));

        spilled.recent_spills += 1;
        if spilled.recent_spills >= skip_threshold && !spilled.is_skippable && self.skippable.len() < MAX_SKIPPABLE {
            spilled.is_skippable = true;
            self.skippable.push(aggregate);
        }

        match &mut spilled.state {
            State::Reloading { meanwhile } => meanwhile.add(event),
            State::Unrequested | State::Requested if waits_for_second_pass => spilled.second_pass.add(event),
            _ => spilled.range = spilled.range.with(event),
        }
    }

    /// Stops tracking the aggregate.
    pub(super) fn forget(&mut self, aggregate: u64) {
        let Some(spilled) = self.aggregates.remove(&aggregate) else { return };
        if spilled.is_skippable {
            self.skippable.retain(|skippable| *skippable != aggregate);
        }
    }

    /// Stops tracking all aggregates.
    pub(super) fn clear(&mut self) {
        *self = Self::empty(self.is_ordered, self.sizing);
    }

    /// The aggregates whose events a read of new events may skip, and the ID above which it may do so. Each of them has
    /// a spilled event at or below that ID, so whatever is skipped extends its range.
    ///
    /// The result is valid only if no reload is in flight, because a reload moves the start of the ranges.
    pub(super) fn skippable(&self) -> Unwanted {
        let first_ids = self
            .skippable
            .iter()
            .filter_map(|aggregate| self.aggregates.get(aggregate))
            .map(|spilled| spilled.range.first);

        // If there is no such aggregate, no ID may be skipped.
        let above = first_ids.max().unwrap_or(i64::MAX);
        Unwanted { above, keys: self.skippable.clone() }
    }

    /// Counts the events that a read has skipped as spilled. `id` is the last of them that the read has seen.
    pub(super) fn record_skipped(&mut self, aggregate: u64, id: i64) {
        if let Some(spilled) = self.aggregates.get_mut(&aggregate) {
            spilled.range.last = spilled.range.last.max(id);
        }
    }

    /// The number of events that a spilled aggregate may hold in memory.
    pub(super) fn queue_limit(&self, aggregate: u64) -> usize {
        match self.aggregates.get(&aggregate) {
            Some(spilled) => self.sizing.queue_limit(spilled.demand, self.aggregates.len()),
            None => EVENTS_PER_KEY,
        }
    }

    /// How many queued events keep the publisher busy while the aggregate's next ones are being reloaded.
    pub(super) fn reload_threshold(&self, aggregate: u64) -> usize {
        match self.aggregates.get(&aggregate) {
            Some(spilled) => self.sizing.reload_threshold(spilled.demand, self.aggregates.len()),
            None => 0,
        }
    }

    /// How many events fill a call of the batch handler, if the aggregate's last batch went to one.
    pub(super) fn handler_batch_size(&self, aggregate: u64) -> Option<usize> {
        self.aggregates.get(&aggregate)?.demand.handler_batch_size()
    }

    /// Records that a batch took this many of the aggregate's events. `handler_batch_size` is set if the batch went to
    /// a batch handler.
    pub(super) fn record_batch(&mut self, aggregate: u64, events: usize, handler_batch_size: Option<usize>) {
        if let Some(spilled) = self.aggregates.get_mut(&aggregate) {
            spilled.demand.record_batch(events, handler_batch_size);
        }
    }

    /// Takes away the higher queue limit of all aggregates that have ordered batches.
    pub(super) fn forget_ordered_batches(&mut self) {
        for spilled in self.aggregates.values_mut() {
            spilled.demand.forget_ordered_batch();
        }
    }

    /// Returns the aggregate's queue limit to its low start, because it has to wait. Its next reload is then small.
    pub(super) fn reset_queue_limit(&mut self, aggregate: u64) {
        if let Some(spilled) = self.aggregates.get_mut(&aggregate) {
            spilled.demand.restart_growth();
            spilled.demand.forget_batch_handler();
        }
    }

    /// Requests a reload for the aggregate. Does nothing if it has no spilled events, or if its reload is postponed.
    pub(super) fn request(&mut self, aggregate: u64) {
        if let Some(spilled) = self.aggregates.get_mut(&aggregate)
            && spilled.state == State::Unrequested
        {
            spilled.state = State::Requested;
            self.requested.push_back(aggregate);
        }
    }

    /// Postpones the aggregate's reload until its first event is due, keeping the earlier of two deadlines. A reload
    /// that was already requested is postponed too; otherwise it would load that event only to spill it again, in a
    /// loop.
    pub(super) fn postpone(&mut self, aggregate: u64, until: Instant) {
        let Some(spilled) = self.aggregates.get_mut(&aggregate) else { return };

        // After the wait, the aggregate starts with a small reload, and counts its spilled events from zero.
        spilled.demand.restart_growth();
        spilled.recent_spills = 0;

        match &mut spilled.state {
            State::Reloading { meanwhile } => meanwhile.postpone(until),
            // The waiting event belongs to the second pass. The events in the first need not wait for it.
            State::Unrequested | State::Requested if spilled.second_pass.range.is_some() => {
                spilled.second_pass.postpone(until);
            }
            State::Postponed(current) if *current <= until => {}
            State::Unrequested | State::Requested | State::Postponed(_) => {
                spilled.state = State::Postponed(until);
                self.postponed.push(Reverse((until, aggregate)));
            }
        }
    }

    /// Undoes [`postpone`](Self::postpone), because the aggregate's wait has ended early.
    pub(super) fn reload_early(&mut self, aggregate: u64, now: Instant) {
        let Some(spilled) = self.aggregates.get_mut(&aggregate) else { return };
        match &mut spilled.state {
            State::Postponed(_) => {
                spilled.state = State::Requested;
                self.requested.push_back(aggregate);
                return;
            }
            State::Reloading { meanwhile } => meanwhile.postponed_until = None,
            State::Unrequested | State::Requested => {}
        }

        // On an unordered route, the event whose wait has ended may belong to the second pass, which has its own time.
        // `postpone` keeps the earlier of two times. Setting `now` instead of `None` therefore also keeps another event
        // from postponing that pass again.
        if !self.is_ordered {
            spilled.second_pass.postponed_until = Some(now);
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
            if let Some(spilled) = self.aggregates.get_mut(&aggregate)
                && spilled.state == State::Postponed(until)
            {
                spilled.state = State::Requested;
                self.requested.push_back(aggregate);
            }
        }
    }

    /// Whether the aggregate has spilled events whose reload is not postponed, so that they return as soon as they fit.
    pub(super) fn will_reload(&self, aggregate: u64) -> bool {
        let Some(spilled) = self.aggregates.get(&aggregate) else { return false };
        !matches!(spilled.state, State::Postponed(_)) && spilled.during_reload().postponed_until.is_none()
    }

    pub(super) fn has_requests(&self) -> bool {
        !self.requested.is_empty()
    }

    /// Starts one read that reloads the spilled events of the aggregates that have waited longest. It scans one range
    /// of IDs that covers them all. Returns `None` if no reload is requested.
    pub(super) fn begin_reload(&mut self) -> Option<Reload> {
        let mut aggregates = Vec::new();
        let mut ids = None;
        let mut wanted_events = 0_usize;
        let mut has_ordered_batches = false;

        while aggregates.len() < AGGREGATES_PER_RELOAD {
            let Some(aggregate) = self.requested.pop_front() else { break };

            // The aggregate may still hold as many events as the threshold at which its reload was requested.
            let free_events = self.queue_limit(aggregate) - self.reload_threshold(aggregate);
            let Some(spilled) = self.aggregates.get_mut(&aggregate) else { continue };
            if spilled.state != State::Requested {
                continue;
            }

            spilled.state = State::Reloading { meanwhile: SetAside::default() };
            aggregates.push(aggregate);
            ids = joined(ids, Some(spilled.range));
            wanted_events = wanted_events.saturating_add(free_events);
            has_ordered_batches |= spilled.demand.has_ordered_batches();
        }

        let Range { first, last } = ids?;
        let limit = if has_ordered_batches { self.sizing.max_ordered_batch_reload() } else { self.sizing.batch_size };
        // IDs are normally positive; saturate in case the table holds others.
        Some(Reload { aggregates, after: first.saturating_sub(1), through: last, max_events: wanted_events.min(limit) })
    }

    /// Finishes a reload that scanned all IDs up to `covered`. Events spilled during the read stay spilled. Returns the
    /// aggregates that still have spilled events.
    pub(super) fn end_reload(&mut self, reload: &Reload, covered: i64) -> Vec<u64> {
        let mut still_spilled = Vec::new();

        for &aggregate in &reload.aggregates {
            let Some(spilled) = self.aggregates.get_mut(&aggregate) else { continue };
            let has_spilled_events = spilled.apply_reload(covered, self.is_ordered);
            if !has_spilled_events {
                self.forget(aggregate);
                continue;
            }

            if let State::Postponed(until) = spilled.state {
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
    pub(crate) aggregates: Vec<u64>,
    pub(crate) after: i64,
    pub(crate) through: i64,
    pub(crate) max_events: usize,
}

/// What is remembered of one aggregate's spilled events.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Spilled {
    /// The IDs that the aggregate's next reload reads.
    range: Range,
    /// On an unordered route, the events that were spilled while `range` waited for its reload. Reloads start on them
    /// only when they have finished `range`. Ordered routes leave this empty.
    ///
    /// Delayed events are spilled again after each reload. If they rejoined `range`, every reload would start with
    /// them, and might never reach the later events that are ready to publish.
    second_pass: SetAside,
    state: State,

    /// How many events were spilled since the reload was last postponed. Decides when the aggregate becomes skippable.
    recent_spills: usize,
    is_skippable: bool,
    demand: Demand,
}

impl Spilled {
    fn new(range: Range) -> Self {
        Self {
            range,
            second_pass: SetAside::default(),
            state: State::Unrequested,
            recent_spills: 0,
            is_skippable: false,
            demand: Demand::default(),
        }
    }

    /// What was set aside since the reload in flight began. It is empty if there is no such reload.
    fn during_reload(&self) -> SetAside {
        match self.state {
            State::Reloading { meanwhile } => meanwhile,
            _ => SetAside::default(),
        }
    }

    /// Applies a reload that scanned all IDs up to `covered`. Returns whether the aggregate still has spilled events.
    fn apply_reload(&mut self, covered: i64, is_ordered: bool) -> bool {
        let has_reached_range = covered >= self.range.first;
        if has_reached_range {
            self.demand.record_reload();
        }

        let set_aside = std::mem::take(&mut self.second_pass).with(self.during_reload());

        // An unordered route finishes its range before it starts on what was set aside.
        let unread = self.range.after(covered);
        if !is_ordered && let Some(unread) = unread {
            self.range = unread;
            self.second_pass = set_aside;
            self.state = State::Unrequested;
            return true;
        }

        // Otherwise, all that is left becomes one range.
        let Some(remaining) = joined(unread, set_aside.range) else { return false };
        self.range = remaining;
        self.state = match set_aside.postponed_until {
            Some(until) => State::Postponed(until),
            None => State::Unrequested,
        };
        true
    }
}

/// Spilled events that a later reload reads, and the time until which that reload must wait.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct SetAside {
    range: Option<Range>,
    postponed_until: Option<Instant>,
}

impl SetAside {
    fn contains(self, id: i64) -> bool {
        self.range.is_some_and(|range| range.contains(id))
    }

    fn add(&mut self, events: Range) {
        self.range = joined(self.range, Some(events));
    }

    fn postpone(&mut self, until: Instant) {
        self.postponed_until = earlier(self.postponed_until, Some(until));
    }

    /// The events of both, with the earlier of their times.
    fn with(self, other: Self) -> Self {
        Self {
            range: joined(self.range, other.range),
            postponed_until: earlier(self.postponed_until, other.postponed_until),
        }
    }
}

/// An inclusive range of IDs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Range {
    first: i64,
    last: i64,
}

impl Range {
    fn contains(self, id: i64) -> bool {
        self.first <= id && id <= self.last
    }

    /// The smallest range that covers both.
    fn with(self, other: Self) -> Self {
        Self { first: self.first.min(other.first), last: self.last.max(other.last) }
    }

    /// The part of the range above `id`, if there is one.
    fn after(self, id: i64) -> Option<Self> {
        if self.last <= id {
            return None;
        }
        Some(Self { first: self.first.max(id.saturating_add(1)), last: self.last })
    }
}

/// The progress of an aggregate's reload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// The spilled events are not needed until the aggregate's queued events have drained.
    Unrequested,
    /// A reload has been requested and has not started.
    Requested,
    /// The reload is postponed until this time, because the first event waits for a retry or a paused topic.
    Postponed(Instant),
    /// A reload is in flight. It may miss events that are spilled `meanwhile`, so those belong to a later reload, and
    /// so does any postponement.
    Reloading { meanwhile: SetAside },
}

/// The smallest range that covers both, where `None` is empty.
fn joined(one: Option<Range>, other: Option<Range>) -> Option<Range> {
    match (one, other) {
        (Some(one), Some(other)) => Some(one.with(other)),
        _ => one.or(other),
    }
}

#[cfg(test)]
mod tests;
