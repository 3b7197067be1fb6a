//! Drops events from memory when the queue's [`Limits`] require it, and has them read again when they are needed.
//!
//! To *spill* an event is to drop it from memory and remember only its ID. A *reload* is the read that brings it back.
//!
//! Queued events are kept by *key*, and spilled ones by aggregate. On an ordered route, each aggregate is one key. On
//! an unordered route, each event is a key of its own. Events are spilled in two cases:
//!
//! - A key has more events than its limit allows. Its later events are spilled, and are reloaded when it runs low.
//! - The *stuck* keys together exceed their budget. A key is stuck if its first event may wait for long: for a retry,
//!   an operator, or a topic that is paused or slow. Such a key is spilled completely, and its reload is *postponed*
//!   until a deadline. If the wait ends sooner, the key is *reloaded early*.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::keys::{Keys, Load};
use super::limits::Limits;
use super::reserve::Reserve;
use super::spill::{EVENTS_PER_KEY, Reload, SpillTracker};
use super::state::State;
use super::waiters::SpilledWaiters;
use crate::engine::event::{AggregateHash, Event, Key};
use crate::{Ordering, RouteConfig};

/// A key whose events were all spilled is read again after at most this long, to pick up changes made by operators.
const MAX_RELOAD_DELAY: Duration = Duration::from_secs(60);

/// Like [`MAX_RELOAD_DELAY`], but for a key that is blocked until an operator acts. It is only a fallback, because
/// blocked events are also checked against the store periodically.
const MAX_BLOCKED_RELOAD_DELAY: Duration = Duration::from_secs(600);

/// The queue's memory limits, and what is remembered of the events that did not fit.
#[derive(Debug)]
pub(super) struct Memory {
    pub(super) limits: Limits,
    /// The IDs of each aggregate's spilled events, and the reloads that are planned for them.
    pub(super) spill: SpillTracker,
    /// What the completely spilled keys wait for.
    pub(super) waiters: SpilledWaiters,
    /// The IDs that were spilled since the last read. The next read reports them to the store.
    newly_spilled: Vec<i64>,
    /// How many keys of each slow topic stay in memory beyond the budget, so that its next requests need no reload.
    reserve: Reserve,
    is_ordered: bool,
}

impl Memory {
    pub(super) fn new(config: &RouteConfig) -> Self {
        // Aggregates that send several events in each batch may hold more, but leave half of the queue to others.
        let ordered_batch_budget = config.queue_events / 2;

        Self {
            limits: Limits::new(config),
            spill: SpillTracker::new(config.ordering, config.batch_size)
                .with_ordered_batch_budget(ordered_batch_budget),
            waiters: SpilledWaiters::default(),
            newly_spilled: Vec::new(),
            reserve: Reserve::new(config),
            is_ordered: config.ordering == Ordering::Aggregate,
        }
    }

    /// Changes the limits, and spills the stuck keys that no longer fit.
    pub(super) fn resize(&mut self, keys: &mut Keys, budget: Load, batch_bytes: usize, now: Instant) {
        self.limits.resize(budget, batch_bytes);
        if !self.limits.exceeds_budget(keys.stuck()) {
            return;
        }

        let all_keys: Vec<Key> = keys.iter().map(|(key, _)| key).collect();
        for key in all_keys {
            self.spill_if_over_budget(keys, key, now);
        }
    }

    /// Whether an event that is read for the first time may be queued. If not, the caller must spill it.
    pub(super) fn admits_new_event(&self, keys: &Keys, key: Key, aggregate: AggregateHash, id: i64) -> bool {
        // An event must not overtake a spilled predecessor.
        if self.is_ordered && self.spill.has_spilled_before(aggregate, id) {
            return false;
        }

        let limit = self.limits.for_new_events(&self.spill);
        self.limits.allows_another(keys, &self.spill, key, limit)
    }

    /// Whether a reloaded event may be queued, if its key may hold `limit` events. If not, the caller must spill it.
    pub(super) fn admits_reloaded_event(&self, keys: &Keys, key: Key, aggregate: AggregateHash, limit: usize) -> bool {
        // An event that was spilled while the reload ran is a predecessor, which this one must not overtake.
        if self.is_ordered && self.spill.has_spilled_during_reload(aggregate) {
            return false;
        }

        self.limits.allows_another(keys, &self.spill, key, limit)
    }

    /// How many events an aggregate's key may hold after this reload. Ask before queuing the first of them.
    pub(super) fn limit_after_reload(&self, keys: &Keys, reload: &Reload, aggregate: AggregateHash) -> usize {
        let requested_per_aggregate = reload.max_events / reload.aggregates.len().max(1);
        Limits::for_reload(keys, &self.spill, aggregate, requested_per_aggregate)
    }

    pub(super) fn spill_event(&mut self, aggregate: AggregateHash, id: i64) {
        self.newly_spilled.push(id);
        self.spill.add(aggregate, id);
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

    /// Leaves only a few events to a key that is becoming stuck, and makes its next reload a small one.
    pub(super) fn shrink_for_wait(&mut self, keys: &mut Keys, key: Key) {
        let Some(entry) = keys.get(key) else { return };
        let aggregate = entry.aggregate;

        self.spill_all_but(keys, key, EVENTS_PER_KEY);
        self.spill.reset_queue_limit(aggregate);
    }

    /// Spills the events that keys have read far ahead. Otherwise a few slow keys could fill the queue, and block all
    /// reads. Each key keeps only as many events as a reload would give it.
    pub(super) fn spill_read_ahead(&mut self, keys: &mut Keys) {
        // This lowers the `queue_limit` of the aggregates that were allowed to hold several batches of events.
        self.spill.forget_ordered_batches();

        let over_limit: BTreeMap<Key, AggregateHash> = keys
            .iter()
            .filter(|(_, entry)| entry.events.len() > self.spill.queue_limit(entry.aggregate))
            .map(|(key, entry)| (key, entry.aggregate))
            .collect();
        for (key, aggregate) in over_limit {
            self.spill_all_but(keys, key, self.spill.queue_limit(aggregate));
        }
    }

    /// Suits a key's events to its state. A stuck key may be spilled completely, and any other may need a reload.
    pub(super) fn spill_or_reload(&mut self, keys: &mut Keys, key: Key, now: Instant) {
        self.spill_if_over_budget(keys, key, now);
        self.reload_if_low(keys, key);
    }

    /// Spills the key completely, if the stuck keys exceed their budget and this one need not stay in memory.
    fn spill_if_over_budget(&mut self, keys: &mut Keys, key: Key, now: Instant) {
        if !self.limits.exceeds_budget(keys.stuck()) {
            return;
        }

        let Some(entry) = keys.get(key) else { return };
        let Some(head) = entry.events.first() else { return };
        if !self.may_spill_completely(keys, &entry.state) {
            return;
        }

        let aggregate = entry.aggregate;
        let deadline = self.record_wait(head, aggregate, &entry.state, now);

        self.spill_all_but(keys, key, 0);
        keys.remove_key(key);
        self.spill.postpone(aggregate, deadline);
    }

    /// Whether a key in this state can do without any event in memory.
    fn may_spill_completely(&self, keys: &Keys, state: &State) -> bool {
        match state {
            State::Delayed(_) => true,
            // The last key of a paused topic stays, because an event is needed to test whether the topic has recovered.
            State::TopicPaused(_) => keys.count_in_state(state) > 1,
            State::TopicSlow(_) => keys.count_in_state(state) > self.keys_to_keep_per_slow_topic(keys.stuck()),
            // A connection suspect is stuck too, but the limit on events in flight already bounds their number.
            State::ConnectionSuspect => false,
            // These are not stuck.
            State::New | State::Ready | State::InFlight | State::TopicBusy(_) | State::CrashSuspect => false,
        }
    }

    /// The events of a paused topic can take the whole budget, which would leave nothing for a slow topic. That
    /// therefore keeps its full reserve, unless the `stuck` events take twice the budget.
    fn keys_to_keep_per_slow_topic(&self, stuck: Load) -> usize {
        if self.limits.fills_budget_twice(stuck) { self.reserve.minimum() } else { self.reserve.full() }
    }

    /// Returns the deadline for reloading a key that is about to be spilled completely. If the end of its wait is not
    /// known, this also records what it waits for, so that it can be reloaded early.
    fn record_wait(&mut self, head: &Event, aggregate: AggregateHash, state: &State, now: Instant) -> Instant {
        match state {
            State::Delayed(_) if head.blocked => {
                self.waiters.add_blocked(head, aggregate);
                now + MAX_BLOCKED_RELOAD_DELAY
            }
            State::Delayed(due) => (now + MAX_RELOAD_DELAY).min(*due),
            State::TopicPaused(topic) => {
                self.waiters.add_topic_paused(topic, aggregate);
                now + MAX_RELOAD_DELAY
            }
            State::TopicSlow(topic) => {
                self.waiters.add_topic_slow(topic, head.id(), aggregate);
                now + MAX_RELOAD_DELAY
            }
            _ => now + MAX_RELOAD_DELAY,
        }
    }

    /// Records that a batch has taken `count` events of one aggregate. The more it takes, the more are kept in memory
    /// for the next batches. `handler_batch_size` is set if the batch is one call of a handler that wants so many.
    pub(super) fn record_taken(&mut self, aggregate: AggregateHash, count: usize, handler_batch_size: Option<usize>) {
        if self.is_ordered {
            self.spill.record_batch(aggregate, count, handler_batch_size);
        }
    }

    /// Records the size of a finished batch, from which follows how far keys may read ahead.
    pub(super) fn record_batch_size(&mut self, events: usize, keys: usize) {
        self.limits.record_batch(events, keys);
    }

    /// Requests a reload if the key has spilled events and is running out of queued ones.
    pub(super) fn reload_if_low(&mut self, keys: &Keys, key: Key) {
        // The fast path: usually no aggregate has spilled events.
        if self.spill.aggregate_count() == 0 {
            return;
        }

        if let Some(entry) = keys.get(key)
            && self.limits.is_running_low(entry, &self.spill)
        {
            self.spill.request_reload(entry.aggregate);
        }
    }

    /// Requests a reload of an event that no read has returned. The store is not told that it was spilled.
    pub(super) fn reload_missed(&mut self, aggregate: AggregateHash, id: i64) {
        self.spill.add(aggregate, id);
        self.spill.request_reload(aggregate);
    }

    /// Ends a reload that scanned all IDs up to `covered`, and requests the next one for the aggregates that need it.
    pub(super) fn end_reload(&mut self, keys: &Keys, reload: &Reload, covered: i64) {
        let still_spilled = self.spill.end_reload(reload, covered);
        for aggregate in still_spilled {
            if self.needs_another_reload(keys, aggregate) {
                self.spill.request_reload(aggregate);
            }
        }
    }

    fn needs_another_reload(&self, keys: &Keys, aggregate: AggregateHash) -> bool {
        // On an unordered route, the spilled events need not wait for those of their aggregate that are in memory.
        if !self.is_ordered {
            return true;
        }

        match keys.get(Key::of_aggregate(aggregate)) {
            Some(entry) => self.limits.is_running_low(entry, &self.spill),
            None => true,
        }
    }

    /// Refills a slow topic's reserve, from which the queue is about to wake one key.
    pub(super) fn refill_reserve_before_wake(&mut self, keys: &Keys, topic: &Arc<str>, now: Instant) {
        let count = self.reserve.reloads_before_wake(keys_of_slow_topic(keys, topic));
        self.reload_for_slow_topic(topic, count, now);
    }

    /// Refills a slow topic's reserve, after one request has taken the events of `taken_keys` keys.
    pub(super) fn refill_reserve_after_group(
        &mut self,
        keys: &Keys,
        topic: &Arc<str>,
        taken_keys: usize,
        now: Instant,
    ) {
        let count = self.reserve.reloads_after_group(keys_of_slow_topic(keys, topic), taken_keys);
        self.reload_for_slow_topic(topic, count, now);
    }

    /// Reloads the oldest `count` spilled keys that wait for a slow topic. Reloading all would only spill them again.
    fn reload_for_slow_topic(&mut self, topic: &str, count: usize, now: Instant) {
        let mut reloads = 0;
        while reloads < count {
            let Some(aggregate) = self.waiters.pop_topic_slow(topic) else { return };
            self.spill.reload_early(aggregate, now);

            // A waiter does not count if its key has been reloaded since, and has no spilled events left.
            if self.spill.will_reload(aggregate) {
                reloads += 1;
            }
        }
    }

    /// Reloads all spilled keys that wait for a topic, now that it is no longer paused.
    pub(super) fn reload_for_resumed_topic(&mut self, topic: &str, now: Instant) {
        for aggregate in self.waiters.take_topic_paused(topic) {
            self.spill.reload_early(aggregate, now);
        }
    }

    /// Reloads a spilled event, now that an operator has unblocked it.
    pub(super) fn reload_unblocked(&mut self, id: i64, now: Instant) {
        if let Some(blocked) = self.waiters.remove_blocked(id) {
            self.spill.reload_early(blocked.aggregate, now);
        }
    }
}

/// The number of keys in memory that wait for this topic because it is slow.
fn keys_of_slow_topic(keys: &Keys, topic: &Arc<str>) -> usize {
    keys.count_in_state(&State::TopicSlow(Arc::clone(topic)))
}
