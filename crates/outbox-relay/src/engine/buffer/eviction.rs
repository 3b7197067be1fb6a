//! Keeps the stuck keys within their memory budget.
//!
//! A key is stuck while its [`State`] is `Failed`, `Delayed`, `TopicPaused`, `TopicSlow` or `ConnectionSuspect`.
//!
//! While the stuck keys exceed their budget, they are evicted. They are reloaded from the store at a deadline, or as
//! soon as the wait ends. Spilled IDs are kept by aggregate, so a key is reloaded by reloading its aggregate.
//!
//! Each slow topic keeps some keys in reserve in memory, so that its next requests need not wait for a reload. As those
//! keys are used up, evicted keys are reloaded to replace them.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::keys::Keys;
use super::limits::Limits;
use super::memory::Memory;
use super::spill::MAX_SPILLED_AGGREGATES;
use super::state::State;
use crate::RouteConfig;
use crate::engine::event::{AggregateHash, Event, Key};

/// An evicted key is reloaded after at most this long, to pick up changes made by operators.
const MAX_RELOAD_DELAY: Duration = Duration::from_secs(60);

/// Like [`MAX_RELOAD_DELAY`], for a key that waits to be retried. It is only a fallback, because `Retries` reloads it.
const MAX_FAILED_RELOAD_DELAY: Duration = Duration::from_secs(600);

/// The smallest reserve. It is enough for a handler that gets one event per request.
const MIN_RESERVE: usize = 16;

/// Evicts stuck keys, and has them reloaded when their wait ends.
#[derive(Debug)]
pub(super) struct Evictor {
    /// The evicted aggregates that wait for each paused topic.
    topic_paused: HashMap<Arc<str>, BTreeSet<AggregateHash>>,
    /// The evicted keys that wait for each slow topic.
    topic_slow: BTreeMap<Arc<str>, BTreeSet<SlowTopicWaiter>>,
    /// How many keys a handler needs to fill its next requests with groups. Zero if the route sends one event per
    /// request.
    keys_for_groups: usize,
}

/// A key that waits for a slow topic. The field order sorts the key with the oldest event first.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SlowTopicWaiter {
    first_id: i64,
    aggregate: AggregateHash,
}

/// Evicting keys.
impl Evictor {
    pub(super) fn new(config: &RouteConfig) -> Self {
        // `window` is the limit on events in flight. So many keys fill all requests, even if each has only one event.
        let keys_for_groups = if config.grouping.is_some() { config.window } else { 0 };
        Self { topic_paused: HashMap::new(), topic_slow: BTreeMap::new(), keys_for_groups }
    }

    /// Evicts stuck keys until the others fit the budget, or must stay in memory.
    pub(super) fn enforce_budget(&mut self, keys: &mut Keys, memory: &mut Memory, now: Instant) {
        if !memory.limits.exceeds_budget(keys.stuck()) {
            return;
        }

        let all_keys: Vec<Key> = keys.iter().map(|(key, _)| key).collect();
        for key in all_keys {
            self.evict_if_over_budget(keys, memory, key, now);
        }
    }

    /// Evicts the key, if the stuck keys exceed their budget and this one need not stay in memory.
    pub(super) fn evict_if_over_budget(&mut self, keys: &mut Keys, memory: &mut Memory, key: Key, now: Instant) {
        if !memory.limits.exceeds_budget(keys.stuck()) {
            return;
        }

        // A paused topic keeps the keys that make its best probes, and gives up others instead of this one.
        let Some(state) = keys.get(key).map(|entry| entry.state.clone()) else { return };
        if let State::TopicPaused(topic) = &state {
            while memory.limits.exceeds_budget(keys.stuck())
                && let Some(spare) = keys.pop_spare_of_paused_topic(topic)
            {
                self.evict(keys, memory, spare, now);
            }
        } else if self.may_evict(&state, keys, &memory.limits) {
            self.evict(keys, memory, key, now);
        }
    }

    fn evict(&mut self, keys: &mut Keys, memory: &mut Memory, key: Key, now: Instant) {
        let Some(entry) = keys.get(key) else { return };
        let Some(head) = entry.events.first() else { return };

        let aggregate = entry.aggregate;
        let deadline = reload_deadline(&entry.state, now);
        self.register_waiter(head, aggregate, &entry.state);

        memory.spill_all(keys, key);
        keys.remove_key(key);
        memory.spilled.postpone_reload(aggregate, deadline);
    }

    fn may_evict(&self, state: &State, keys: &Keys, limits: &Limits) -> bool {
        match state {
            State::Failed | State::Delayed(_) | State::TopicPaused(_) => true,
            State::TopicSlow(_) => keys.list_len(state) > self.reserve_size(keys, limits),
            // These keys wait to be published alone. The limit on events in flight already bounds their number.
            State::ConnectionSuspect => false,
            // These are not stuck.
            State::New | State::Ready | State::InFlight | State::TopicBusy(_) | State::CrashSuspect => false,
        }
    }

    /// How many keys each slow topic keeps in memory: a full reserve, or the minimum once the stuck keys take twice
    /// their budget. The budget itself would be too low a threshold, because a paused topic alone can fill it.
    fn reserve_size(&self, keys: &Keys, limits: &Limits) -> usize {
        if limits.reaches_twice_the_budget(keys.stuck()) { MIN_RESERVE } else { self.keys_for_groups.max(MIN_RESERVE) }
    }

    /// Remembers what a key waits for, if that wait may end before the key's reload deadline.
    fn register_waiter(&mut self, head: &Event, aggregate: AggregateHash, state: &State) {
        match state {
            State::TopicPaused(topic) => {
                self.topic_paused.entry(Arc::clone(topic)).or_default().insert(aggregate);
            }
            State::TopicSlow(topic) => {
                let waiters = self.topic_slow.entry(Arc::clone(topic)).or_default();

                // A key stays here when it is reloaded at its deadline, so the entries need a limit. Dropping a valid
                // entry is safe, because that key too is reloaded at its deadline.
                if waiters.len() >= MAX_SPILLED_AGGREGATES {
                    waiters.pop_first();
                }
                waiters.insert(SlowTopicWaiter { first_id: head.id(), aggregate });
            }
            _ => {}
        }
    }
}

/// Reloading evicted keys before their deadline.
impl Evictor {
    /// Refills a slow topic's reserve. Call this before one of its keys is woken.
    pub(super) fn refill_before_wake(&mut self, keys: &Keys, memory: &mut Memory, topic: &Arc<str>, now: Instant) {
        if keys_in_reserve(keys, topic) <= MIN_RESERVE {
            self.reload_for_slow_topic(memory, topic, 1, now);
        }
    }

    /// Refills a slow topic's reserve, after a group has taken `taken_keys` keys.
    pub(super) fn refill_after_group(
        &mut self,
        keys: &Keys,
        memory: &mut Memory,
        topic: &Arc<str>,
        taken_keys: usize,
        now: Instant,
    ) {
        // Reloading more keys than were taken lets a reserve that has run low grow again.
        if keys_in_reserve(keys, topic) <= self.keys_for_groups {
            self.reload_for_slow_topic(memory, topic, 2 * taken_keys, now);
        }
    }

    /// Reloads the oldest `count` keys that wait for a slow topic. Reloading all would only evict them again.
    fn reload_for_slow_topic(&mut self, memory: &mut Memory, topic: &str, count: usize, now: Instant) {
        let Some(waiters) = self.topic_slow.get_mut(topic) else { return };

        let mut reloads = 0;
        while reloads < count {
            let Some(SlowTopicWaiter { aggregate, .. }) = waiters.pop_first() else {
                self.topic_slow.remove(topic);
                return;
            };

            // A key stays among the waiters when it is reloaded at its deadline, so it may have nothing left to reload.
            if memory.spilled.has_events_of(aggregate) {
                memory.spilled.reload_early(aggregate, now);
                reloads += 1;
            }
        }
    }

    /// Reloads all keys that wait for a topic, now that it is no longer paused.
    pub(super) fn reload_for_resumed_topic(&mut self, memory: &mut Memory, topic: &str, now: Instant) {
        for aggregate in self.topic_paused.remove(topic).unwrap_or_default() {
            memory.spilled.reload_early(aggregate, now);
        }
    }

    /// The slow topics for which evicted keys wait.
    pub(super) fn slow_topics(&self) -> impl Iterator<Item = &Arc<str>> {
        self.topic_slow.keys()
    }
}

/// When a key that is evicted now must be reloaded at the latest.
fn reload_deadline(state: &State, now: Instant) -> Instant {
    match state {
        State::Failed => now + MAX_FAILED_RELOAD_DELAY,
        State::Delayed(due) => (now + MAX_RELOAD_DELAY).min(*due),
        _ => now + MAX_RELOAD_DELAY,
    }
}

/// The number of keys in memory that wait for this topic because it is slow.
fn keys_in_reserve(keys: &Keys, topic: &Arc<str>) -> usize {
    keys.list_len(&State::TopicSlow(Arc::clone(topic)))
}
