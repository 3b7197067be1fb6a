//! Decides how many events an aggregate may keep in memory while its other events are spilled.
//!
//! The limit follows how quickly the aggregate uses up its events. That is quickest if it is published in ordered
//! batches.

/// The base limit on one aggregate's events in memory; one with a backlog may get more. Enough to keep an aggregate
/// busy between two reads, and few enough for a thousand busy aggregates to fit.
pub(in crate::engine::buffer) const BASE_EVENT_LIMIT: usize = 64;

/// An aggregate that is published in ordered batches may buffer the events of this many batches.
const BUFFERED_BATCHES: usize = 5;

/// Such an aggregate is reloaded when it has events left for this many batches, which keep the publisher busy during
/// the read.
const RELOAD_AT_BATCHES: usize = 2;

/// The limit on [`Demand::reloads`], which is used as an exponent.
const MAX_COUNTED_RELOADS: u32 = 16;

/// The amounts that the spilled aggregates divide among them. Each method takes the number of those `aggregates`.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sizing {
    pub(super) batch_size: usize,
    /// How many events may be buffered by all aggregates that are published in ordered batches.
    pub(super) ordered_batch_budget: usize,
}

impl Sizing {
    /// The number of events that an aggregate may hold in memory.
    pub(super) fn event_limit(self, demand: Demand, aggregates: usize) -> usize {
        // An aggregate with ordered batches drains several of them in a few round trips, so it delays reads of other
        // aggregates only briefly.
        let several_batches = demand.events_of(BUFFERED_BATCHES).min(self.ordered_batch_budget / aggregates);
        let max = self.part_of_batch(aggregates).max(several_batches);

        // The limit starts low and doubles with each reload, because the aggregate may soon have to wait again. It
        // always allows for one full call of a batch handler.
        let grown = BASE_EVENT_LIMIT.saturating_mul(1 << demand.reloads);
        grown.min(max).max(demand.handler_batch_size.unwrap_or(0))
    }

    /// How many buffered events an aggregate should have left when its reload starts. Zero without ordered batches.
    pub(super) fn reload_threshold(self, demand: Demand, aggregates: usize) -> usize {
        demand.events_of(RELOAD_AT_BATCHES).min(self.event_limit(demand, aggregates) / 2)
    }

    /// How many events a reload may bring an aggregate: its limit, less those that it may still hold at that time.
    pub(super) fn reload_capacity(self, demand: Demand, aggregates: usize) -> usize {
        self.event_limit(demand, aggregates) - self.reload_threshold(demand, aggregates)
    }

    /// How many events an aggregate must have spilled before reads of new events skip it.
    pub(super) fn unwanted_threshold(self, aggregates: usize) -> usize {
        self.part_of_batch(aggregates).min(self.batch_size)
    }

    /// The most events in a reload that serves an aggregate with ordered batches. Other reloads have `batch_size`.
    pub(super) fn max_ordered_batch_reload(self) -> usize {
        self.ordered_batch_budget.max(self.batch_size)
    }

    /// A small read costs nearly as much as a large one, so a few aggregates divide a whole batch between them.
    fn part_of_batch(self, aggregates: usize) -> usize {
        (self.batch_size / aggregates.max(1)).max(BASE_EVENT_LIMIT)
    }
}

/// How quickly one aggregate has used up its events.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(super) struct Demand {
    /// The number of reloads since the aggregate last had to wait.
    reloads: u32,
    /// How many of the aggregate's events the last batch took, if that was more than one.
    events_per_batch: Option<usize>,
    /// Set if the last batch went to a consumer's batch handler, which wants this many events per call.
    handler_batch_size: Option<usize>,
}

impl Demand {
    pub(super) fn has_ordered_batches(self) -> bool {
        self.events_per_batch.is_some()
    }

    pub(super) fn handler_batch_size(self) -> Option<usize> {
        self.handler_batch_size
    }

    /// How many events the aggregate needs for this many ordered batches.
    fn events_of(self, batches: usize) -> usize {
        batches * self.events_per_batch.unwrap_or(0)
    }

    pub(super) fn record_reload(&mut self) {
        self.reloads = (self.reloads + 1).min(MAX_COUNTED_RELOADS);
    }

    pub(super) fn record_batch(&mut self, events: usize, handler_batch_size: Option<usize>) {
        self.events_per_batch = (events > 1).then_some(events);
        self.handler_batch_size = handler_batch_size;
    }

    pub(super) fn restart_reload_count(&mut self) {
        self.reloads = 0;
    }

    pub(super) fn forget_ordered_batch(&mut self) {
        self.events_per_batch = None;
    }

    /// Brings the event limit back to [`BASE_EVENT_LIMIT`].
    pub(super) fn lower_to_base_limit(&mut self) {
        self.restart_reload_count();
        self.handler_batch_size = None;
    }
}
