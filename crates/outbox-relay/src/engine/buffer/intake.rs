//! Adds the events of one read to the buffer.
//!
//! If its key may not hold another, an event is spilled instead. On an ordered route, so is every event that would
//! overtake a spilled one of its aggregate.

use std::collections::HashMap;
use std::sync::Arc;

use outbox_core::Claimed;

use super::limits::Limits;
use super::scheduler::Scheduler;
use super::spill::Reload;
use crate::Ordering;
use crate::engine::event::{AggregateHash, Event, Key};
use crate::telemetry::BatchTimer;

/// The buffer, borrowed to add the events of one read.
pub(super) struct Intake<'q> {
    scheduler: Scheduler<'q>,
    /// Measures how long the events of this read take to deliver.
    timer: Option<Arc<BatchTimer>>,
}

impl<'q> Intake<'q> {
    pub(super) fn new(scheduler: Scheduler<'q>, timer: Option<Arc<BatchTimer>>) -> Self {
        Self { scheduler, timer }
    }

    /// Adds events that were read for the first time. `skipped` has each aggregate that the read has skipped because
    /// its events would only be spilled, with the last skipped ID.
    pub(super) fn add_new_events(&mut self, events: Vec<Claimed>, skipped: &[(AggregateHash, i64)]) {
        for claimed in events {
            let key = Key::of_claimed(&claimed, self.scheduler.config.ordering);
            let aggregate = claimed.key;
            let id = claimed.envelope.id;

            if self.admits_new_event(key, aggregate, id) {
                self.insert(claimed, key);
            } else {
                self.scheduler.memory.spill_event(aggregate, id);
                self.scheduler.memory.reload_if_low(self.scheduler.keys, key);
            }
        }

        for &(aggregate, id) in skipped {
            self.scheduler.memory.spilled.record_skipped(aggregate, id);
        }
    }

    fn admits_new_event(&self, key: Key, aggregate: AggregateHash, id: i64) -> bool {
        let Scheduler { keys, memory, .. } = &self.scheduler;
        if self.is_ordered() && memory.spilled.has_spilled_before(aggregate, id) {
            return false;
        }

        let limit = memory.limits.for_new_events(&memory.spilled);
        memory.limits.allows_another(keys, &memory.spilled, key, limit)
    }

    /// Adds the events that a reload has returned.
    pub(super) fn add_reloaded_events(&mut self, reload: &Reload, events: Vec<Claimed>) {
        // An aggregate's limit depends on how many events it held before the reload, so it is computed only once.
        let mut limit_by_aggregate = HashMap::new();

        for claimed in events {
            let key = Key::of_claimed(&claimed, self.scheduler.config.ordering);
            let aggregate = claimed.key;
            let limit = *limit_by_aggregate.entry(aggregate).or_insert_with(|| self.reload_limit(reload, aggregate));

            if self.admits_reloaded_event(key, aggregate, limit) {
                self.insert(claimed, key);
            } else {
                self.scheduler.memory.spill_event(aggregate, claimed.envelope.id);
            }
        }
    }

    /// How many events an aggregate may hold after this reload.
    fn reload_limit(&self, reload: &Reload, aggregate: AggregateHash) -> usize {
        let Scheduler { keys, memory, .. } = &self.scheduler;
        let requested_per_aggregate = reload.max_events / reload.aggregates.len().max(1);
        Limits::for_reload(keys, &memory.spilled, aggregate, requested_per_aggregate)
    }

    fn admits_reloaded_event(&self, key: Key, aggregate: AggregateHash, limit: usize) -> bool {
        let Scheduler { keys, memory, .. } = &self.scheduler;
        // An event that was spilled while the reload ran is a predecessor, which this one must not overtake.
        if self.is_ordered() && memory.spilled.has_spilled_during_reload(aggregate) {
            return false;
        }

        memory.limits.allows_another(keys, &memory.spilled, key, limit)
    }

    fn insert(&mut self, claimed: Claimed, key: Key) {
        let mut event = Event::new(claimed, key, self.scheduler.config, self.scheduler.now);
        self.scheduler.retries.restore(&mut event);
        event.timer = self.timer.clone();

        self.scheduler.keys.insert_event(event);
        self.scheduler.update_state(key);
    }

    fn is_ordered(&self) -> bool {
        self.scheduler.config.ordering == Ordering::Aggregate
    }
}
