//! Drops events from memory when the queue's `Limits` require it, and has them read again when they are needed.
//!
//! To *spill* an event is to drop it from memory and remember only its ID. A *reload* is the read that brings it back.
//!
//! The queue keeps its events by *key*, normally an aggregate. Events are spilled in two cases:
//!
//! - A key has more events than its limit allows. Its later events are spilled, and are reloaded when it runs low.
//! - The *stuck* keys together exceed their budget. A key is stuck if its first event waits for a retry, an operator, a
//!   paused topic or a slow handler. Such a key is spilled completely, and is reloaded when its wait ends.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::keys::{Keys, Load, State};
use super::limits::Limits;
use super::spill::{Reload, Spill};
use super::waiters::SpilledWaiters;
use crate::engine::event::Key;
use crate::{Ordering, RouteConfig};

/// A key whose events were all spilled is read again after at most this long, to pick up changes made by operators.
const MAX_RELOAD_DELAY: Duration = Duration::from_secs(60);

/// Like [`MAX_RELOAD_DELAY`], but for a key that is blocked until an operator acts. It is only a fallback, because
/// blocked events are also checked against the store periodically.
const MAX_BLOCKED_RELOAD_DELAY: Duration = Duration::from_secs(600);

/// This many keys of a slow handler stay in memory even beyond the budget, to keep it busy while others are read again.
const MIN_SLOW_HANDLER_KEYS: usize = 16;

/// The queue's memory limits, and what is remembered of the events that did not fit.
#[derive(Debug)]
pub(super) struct Memory {
    pub(super) limits: Limits,
    /// The IDs of each aggregate's spilled events, and the reloads that are planned for them.
    pub(super) spill: Spill,
    /// What the completely spilled keys wait for.
    pub(super) waiters: SpilledWaiters,
    /// The IDs that were spilled since the last read. The next read reports them to the store.
    newly_spilled: Vec<i64>,
    /// How many keys a slow handler should have in memory, so that it can fill its next requests with several events
    /// each. Zero if the route sends one event per request.
    slow_handler_reserve: usize,
    is_ordered: bool,
}

impl Memory {
    pub(super) fn new(config: &RouteConfig) -> Self {
        // At most `window` events are in flight, so that many keys fill all requests even if each has only one event.
        let slow_handler_reserve = if config.grouping.is_some() { config.window } else { 0 };
        let half_of_queue = config.queue_events / 2;

        Self {
            limits: Limits::new(config),
            spill: Spill::new(config.ordering, config.batch_size).with_ordered_batch_budget(half_of_queue),
            waiters: SpilledWaiters::default(),
            newly_spilled: Vec::new(),
            slow_handler_reserve,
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

    /// Spills the key completely, if the stuck keys exceed their budget and this one need not stay in memory.
    pub(super) fn spill_if_over_budget(&mut self, keys: &mut Keys, key: Key, now: Instant) {
        if !self.limits.exceeds_budget(keys.stuck()) {
            return;
        }

        let Some(queue) = keys.get(key) else { return };
        let Some(head) = queue.events.first() else { return };
        if !self.may_spill_completely(keys, &queue.state) {
            return;
        }

        // If the end of the wait is not known, remember what the key waits for, so that it is reloaded in time.
        let aggregate = queue.aggregate;
        match &queue.state {
            State::Delayed(_) if head.blocked => self.waiters.add_blocked(head, aggregate),
            State::TopicPaused(topic) => self.waiters.add_topic_paused(topic, aggregate),
            State::TopicSlow(topic) => self.waiters.add_topic_slow(topic, head.id(), aggregate),
            _ => {}
        }

        let reload_by = match queue.state {
            State::Delayed(_) if head.blocked => now + MAX_BLOCKED_RELOAD_DELAY,
            State::Delayed(due) => due.min(now + MAX_RELOAD_DELAY),
            _ => now + MAX_RELOAD_DELAY,
        };

        self.spill_all_but(keys, key, 0);
        keys.remove(key);
        self.spill.postpone(aggregate, reload_by);
    }

    /// Whether a key in this state can do without any event in memory.
    fn may_spill_completely(&self, keys: &Keys, state: &State) -> bool {
        let keys_in_state = keys.list_len(state);

        match state {
            State::Delayed(_) => true,
            // The last key of a paused topic stays, because an event is needed to test whether the topic has recovered.
            State::TopicPaused(_) => keys_in_state > 1,
            State::TopicSlow(_) => keys_in_state > self.slow_handler_keys_to_keep(keys.stuck()),
            // These keys are stuck too, but the limit on events in flight already bounds their number.
            State::ConnectionSuspect => false,
            State::Unlisted | State::Ready | State::InFlight | State::TopicBusy(_) | State::CrashSuspect => false,
        }
    }

    /// How many keys of one slow handler stay in memory, although the `stuck` events exceed the budget.
    fn slow_handler_keys_to_keep(&self, stuck: Load) -> usize {
        // The events of a paused topic can take the whole budget, which would leave nothing for the handler's reserve.
        // The reserve is therefore kept until the stuck events take twice the budget.
        if self.limits.fills_budget_twice(stuck) {
            MIN_SLOW_HANDLER_KEYS
        } else {
            self.slow_handler_reserve.max(MIN_SLOW_HANDLER_KEYS)
        }
    }

    /// Spills the events that keys have read far ahead. Otherwise a few slow keys could fill the queue, and block all
    /// reads. Each key keeps only as many events as a reload would give it.
    pub(super) fn spill_read_ahead(&mut self, keys: &mut Keys) {
        self.spill.forget_ordered_batches();

        let over_limit: BTreeMap<Key, u64> = keys
            .iter()
            .filter(|(_, queue)| queue.events.len() > self.spill.queue_limit(queue.aggregate))
            .map(|(key, queue)| (key, queue.aggregate))
            .collect();
        for (key, aggregate) in over_limit {
            self.spill_all_but(keys, key, self.spill.queue_limit(aggregate));
        }
    }

    /// Spills all but the first `keep` events of a key.
    pub(super) fn spill_all_but(&mut self, keys: &mut Keys, key: Key, keep: usize) {
        for event in keys.truncate(key, keep) {
            self.spill_event(event.aggregate, event.id());
        }
    }

    pub(super) fn spill_event(&mut self, aggregate: u64, id: i64) {
        self.newly_spilled.push(id);
        self.spill.add(aggregate, id);
    }

    /// Takes the IDs that were spilled since the last call.
    pub(super) fn take_newly_spilled(&mut self) -> Vec<i64> {
        std::mem::take(&mut self.newly_spilled)
    }

    /// Requests a reload if the key has spilled events and is running out of queued ones.
    pub(super) fn reload_if_low(&mut self, keys: &Keys, key: Key) {
        if self.spill.aggregate_count() > 0
            && let Some(queue) = keys.get(key)
            && self.limits.is_running_low(queue, &self.spill)
        {
            self.spill.request(queue.aggregate);
        }
    }

    /// Ends a reload that scanned all IDs up to `covered`, and requests the next one for the aggregates that need it.
    pub(super) fn end_reload(&mut self, keys: &Keys, reload: &Reload, covered: i64) {
        let still_spilled = self.spill.end_reload(reload, covered);
        for aggregate in still_spilled {
            if self.needs_another_reload(keys, aggregate) {
                self.spill.request(aggregate);
            }
        }
    }

    fn needs_another_reload(&self, keys: &Keys, aggregate: u64) -> bool {
        // On an unordered route, the spilled events need not wait for those of their aggregate that are in memory.
        if !self.is_ordered {
            return true;
        }

        match keys.get(Key::of_aggregate(aggregate)) {
            Some(queue) => self.limits.is_running_low(queue, &self.spill),
            None => true,
        }
    }

    /// Reloads one spilled key of a slow handler, if few of its keys are left in memory.
    pub(super) fn reload_one_if_handler_is_low(&mut self, keys: &Keys, topic: &Arc<str>, now: Instant) {
        if slow_handler_keys(keys, topic) <= MIN_SLOW_HANDLER_KEYS {
            self.reload_oldest_key_of(topic, now);
        }
    }

    /// Restores a slow handler's reserve of keys, after one of its requests has taken `taken_keys` of them.
    pub(super) fn refill_handler_reserve(&mut self, keys: &Keys, topic: &Arc<str>, taken_keys: usize, now: Instant) {
        if slow_handler_keys(keys, topic) > self.slow_handler_reserve {
            return;
        }

        // Reloading more keys than were taken lets a reserve that has run low grow again.
        for _ in 0..2 * taken_keys {
            self.reload_oldest_key_of(topic, now);
        }
    }

    /// Reloads a slow handler's oldest spilled key. Reloading all of them would only spill them again.
    fn reload_oldest_key_of(&mut self, topic: &str, now: Instant) {
        // An entry is out of date if its key has been reloaded since, so go on until one key really has a reload.
        while let Some(aggregate) = self.waiters.pop_topic_slow(topic) {
            self.spill.reload_early(aggregate, now);
            if self.spill.will_reload(aggregate) {
                return;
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

/// The number of keys in memory that wait for this slow handler.
fn slow_handler_keys(keys: &Keys, topic: &Arc<str>) -> usize {
    keys.list_len(&State::TopicSlow(Arc::clone(topic)))
}
