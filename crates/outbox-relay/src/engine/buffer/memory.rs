//! Drops a key's later events from memory if it has too many, and has them read again before it runs out.
//!
//! Buffered events are kept by key, and spilled ones by aggregate. The two differ only on an unordered route.
//!
//! An aggregate with spilled events has its own limit on events in memory, which the [`SpillTracker`] keeps. That limit
//! starts at [`BASE_EVENT_LIMIT`], and grows while the aggregate uses up its events quickly.

use std::collections::BTreeMap;

use super::keys::Keys;
use super::limits::Limits;
use super::spill::{BASE_EVENT_LIMIT, Reload, SpillTracker};
use crate::engine::event::{AggregateHash, Key};
use crate::{Ordering, RouteConfig};

/// The buffer's memory limits, and what is remembered of the events that did not fit.
#[derive(Debug)]
pub(super) struct Memory {
    /// Decides whether a key may buffer another event, and whether it is running out of them.
    pub(super) limits: Limits,
    /// The IDs of each aggregate's spilled events, and the reloads that are planned for them.
    pub(super) spilled: SpillTracker,
    /// The IDs that were spilled since the last read. The next read reports them to the store's cursor, which tracks
    /// the events that it has returned.
    newly_spilled: Vec<i64>,
    is_ordered: bool,
}

impl Memory {
    pub(super) fn new(config: &RouteConfig) -> Self {
        // Aggregates that are published in ordered batches get higher limits than the others, but together they may
        // fill only half of the buffer.
        let ordered_batch_budget = config.queue_events / 2;

        Self {
            limits: Limits::new(config),
            spilled: SpillTracker::new(config.ordering, config.batch_size, ordered_batch_budget),
            newly_spilled: Vec::new(),
            is_ordered: config.ordering == Ordering::Aggregate,
        }
    }

    pub(super) fn spill_event(&mut self, aggregate: AggregateHash, id: i64) {
        self.newly_spilled.push(id);
        self.spilled.add(aggregate, id);
    }

    /// Spills all buffered events of a key.
    pub(super) fn spill_all(&mut self, keys: &mut Keys, key: Key) {
        self.spill_all_but(keys, key, 0);
    }

    /// Spills all but the first `keep` events of a key.
    pub(super) fn spill_all_but(&mut self, keys: &mut Keys, key: Key, keep: usize) {
        for event in keys.truncate_events(key, keep) {
            self.spill_event(event.aggregate, event.id());
        }
    }

    /// Takes the IDs that were spilled since the last call.
    pub(super) fn take_newly_spilled(&mut self) -> Vec<i64> {
        std::mem::take(&mut self.newly_spilled)
    }

    /// Brings a key that may have to wait for long back to the base limit, and spills the events beyond that.
    pub(super) fn shrink_for_wait(&mut self, keys: &mut Keys, key: Key) {
        let Some(entry) = keys.get(key) else { return };
        let aggregate = entry.aggregate;

        self.spill_all_but(keys, key, BASE_EVENT_LIMIT);
        self.spilled.lower_to_base_limit(aggregate);
    }

    /// Spills the events that keys have read far ahead. Otherwise a few slow keys could fill the buffer, and block all
    /// reads. Each key keeps only as many events as a reload would give it.
    pub(super) fn spill_read_ahead(&mut self, keys: &mut Keys) {
        self.spilled.forget_ordered_batches();

        let over_limit: BTreeMap<Key, AggregateHash> = keys
            .iter()
            .filter(|(_, entry)| entry.events.len() > self.spilled.event_limit(entry.aggregate))
            .map(|(key, entry)| (key, entry.aggregate))
            .collect();
        for (key, aggregate) in over_limit {
            self.spill_all_but(keys, key, self.spilled.event_limit(aggregate));
        }
    }

    /// Records that a batch has taken this many `events` of one aggregate, so that the aggregate's limit can grow to
    /// supply the next batches. If the batch goes to a consumer's handler in one call, `handler_batch_size` is the
    /// number of events that the handler wants per call.
    pub(super) fn record_taken(&mut self, aggregate: AggregateHash, events: usize, handler_batch_size: Option<usize>) {
        if self.is_ordered {
            self.spilled.record_batch(aggregate, events, handler_batch_size);
        }
    }

    /// Requests a reload if the key has spilled events and is running out of buffered ones.
    pub(super) fn reload_if_low(&mut self, keys: &Keys, key: Key) {
        // The fast path: usually no aggregate has spilled events.
        if self.spilled.aggregate_count() == 0 {
            return;
        }

        if let Some(entry) = keys.get(key)
            && self.limits.is_running_low(entry, &self.spilled)
        {
            self.spilled.request_reload(entry.aggregate);
        }
    }

    /// Ends a reload, and requests the next one for the aggregates that need it.
    pub(super) fn end_reload(&mut self, keys: &Keys, reload: &Reload, scanned_through_id: i64) {
        let still_spilled = self.spilled.end_reload(reload, scanned_through_id);
        for aggregate in still_spilled {
            if self.needs_another_reload(keys, aggregate) {
                self.spilled.request_reload(aggregate);
            }
        }
    }

    fn needs_another_reload(&self, keys: &Keys, aggregate: AggregateHash) -> bool {
        // On an unordered route, the spilled events need not wait for those of their aggregate that are in memory.
        if !self.is_ordered {
            return true;
        }

        match keys.get(Key::of_aggregate(aggregate)) {
            Some(entry) => self.limits.is_running_low(entry, &self.spilled),
            None => true,
        }
    }
}
