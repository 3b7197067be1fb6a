//! The buffer's memory limits: how many events one key may hold, and how many all stuck keys may hold together.
//!
//! An event that exceeds a limit is spilled. No key may hold more than `max_key_bytes`. The first row that applies
//! gives its limit on events:
//!
//! | Situation | Limit |
//! |---|---|
//! | The database has yet to accept the write that stores the key's latest failure | No further event |
//! | The key is stuck, and the stuck keys have filled their budget | No further event |
//! | The key is stuck, or has used its part of the bytes | `BASE_EVENT_LIMIT` |
//! | The events come from a read of new events | [`Limits::for_new_events`] |
//! | The events come from a reload | [`Limits::for_reload`] |

use super::keys::{KeyEntry, Keys, Load};
use super::spill::{BASE_EVENT_LIMIT, SpillTracker};
use crate::RouteConfig;
use crate::engine::event::{AggregateHash, Key};

/// One key may read ahead by `queue_events` divided by this. A backlog that is spread over at least this many keys is
/// therefore read without spilling.
const READ_AHEAD_DIVISOR: usize = 32;

/// The same while batches hold several events per key. Keys then advance unevenly, so each may read further ahead. A
/// key that lags would otherwise be spilled, and fall further behind.
const ORDERED_BATCH_READ_AHEAD_DIVISOR: usize = 8;

/// Once this many aggregates have spilled events, keys no longer read ahead.
const MAX_SPILLED_FOR_READ_AHEAD: usize = 32;

/// One key may hold `max_batch_bytes` divided by this.
const KEY_BYTES_DIVISOR: usize = 4;

/// The limits of one buffer.
#[derive(Debug)]
pub(super) struct Limits {
    /// The limit for the events of all stuck keys.
    budget: Load,
    pub(super) max_key_bytes: usize,
    /// The size of a full long call, which even a single key must be able to fill. Zero without long calls.
    long_call: Load,
    /// Whether the last batch held several events of some key.
    has_ordered_batches: bool,
}

impl Limits {
    pub(super) fn new(config: &RouteConfig) -> Self {
        let long_call = Load { events: config.long_call_events(), bytes: config.long_call_bytes() };
        Self {
            budget: Load { events: config.queue_events, bytes: config.queue_bytes },
            max_key_bytes: max_key_bytes(config.max_batch_bytes, long_call),
            long_call,
            has_ordered_batches: false,
        }
    }

    pub(super) fn resize(&mut self, budget: Load, batch_bytes: usize, long_call: Load) {
        self.budget = budget;
        self.max_key_bytes = max_key_bytes(batch_bytes, long_call);
        self.long_call = long_call;
    }

    /// Records that a batch has taken this many events from this many keys.
    pub(super) fn record_batch(&mut self, events: usize, keys: usize) {
        if keys > 0 {
            self.has_ordered_batches = events > keys;
        }
    }

    /// Whether the stuck keys may get no further event.
    fn fills_budget(&self, stuck: Load) -> bool {
        stuck.events >= self.budget.events || stuck.bytes >= self.budget.bytes
    }

    pub(super) fn reaches_twice_the_budget(&self, stuck: Load) -> bool {
        self.fills_budget(Load { events: stuck.events / 2, bytes: stuck.bytes / 2 })
    }

    /// Whether some stuck keys must be spilled.
    pub(super) fn exceeds_budget(&self, stuck: Load) -> bool {
        stuck.events > self.budget.events || stuck.bytes > self.budget.bytes
    }

    /// How many events a key may hold after a read of new events.
    pub(super) fn for_new_events(&self, spill: &SpillTracker) -> usize {
        if spill.aggregate_count() >= MAX_SPILLED_FOR_READ_AHEAD {
            return BASE_EVENT_LIMIT;
        }

        let divisor = if self.has_ordered_batches { ORDERED_BATCH_READ_AHEAD_DIVISOR } else { READ_AHEAD_DIVISOR };
        (self.budget.events / divisor).max(BASE_EVENT_LIMIT).max(self.long_call.events)
    }

    /// How many events an aggregate's key may hold after a reload that asked for `requested` of them.
    ///
    /// The usual limit follows the size of the key's last batch, so it may have shrunk during the read. The key may
    /// still buffer what was requested. Otherwise those events would be spilled at once, and read twice.
    pub(super) fn for_reload(keys: &Keys, spill: &SpillTracker, aggregate: AggregateHash, requested: usize) -> usize {
        // On an unordered route this finds no key, but there each key holds only one event in any case.
        let buffered = keys.get(Key::of_aggregate(aggregate)).map_or(0, |entry| entry.events.len());
        spill.event_limit(aggregate).max(buffered + requested)
    }

    /// Whether the key may buffer another event, by the table above. `read_limit` is the limit for this kind of read.
    pub(super) fn allows_another(&self, keys: &Keys, spill: &SpillTracker, key: Key, read_limit: usize) -> bool {
        let Some(entry) = keys.get(key) else { return true };
        let is_stuck = entry.state.is_stuck();

        if entry.awaits_write_back || (is_stuck && self.fills_budget(keys.stuck())) {
            return false;
        }

        let limit = if is_stuck || self.has_used_part_of_bytes(entry, spill) { BASE_EVENT_LIMIT } else { read_limit };
        entry.events.len() < limit && entry.bytes < self.max_key_bytes
    }

    /// Whether the key is too large for more than the base limit on events. The more aggregates have spilled events,
    /// the smaller is each one's part, so that their higher limits together cost no more than `max_key_bytes`.
    fn has_used_part_of_bytes(&self, entry: &KeyEntry, spill: &SpillTracker) -> bool {
        entry.bytes >= self.max_key_bytes / spill.aggregate_count().max(1)
    }

    /// Whether the key has so few events buffered that its spilled ones should be reloaded now.
    pub(super) fn is_running_low(&self, entry: &KeyEntry, spill: &SpillTracker) -> bool {
        let can_publish = !entry.state.is_stuck() && !entry.awaits_write_back;
        if can_publish && self.lacks_part_of_long_call(entry, spill) {
            return true;
        }
        if !can_publish || entry.bytes > low_watermark(self.max_key_bytes) {
            return false;
        }

        let buffered = entry.events.len();
        if self.has_used_part_of_bytes(entry, spill) {
            return buffered <= low_watermark(BASE_EVENT_LIMIT);
        }

        let is_low = buffered <= low_watermark(spill.event_limit(entry.aggregate));
        let lasts_only_for_the_read = buffered <= spill.reload_threshold(entry.aggregate);
        let cannot_fill_batch_handler = spill.handler_batch_size(entry.aggregate).is_some_and(|size| buffered < size);
        is_low || lasts_only_for_the_read || cannot_fill_batch_handler
    }

    /// Whether the key has yet to buffer its part of the next long call, which the spilled aggregates divide equally.
    fn lacks_part_of_long_call(&self, entry: &KeyEntry, spill: &SpillTracker) -> bool {
        entry.events.len() < self.long_call.events / spill.aggregate_count().max(1)
            && spill.has_ordered_batches(entry.aggregate)
            && !self.has_used_part_of_bytes(entry, spill)
    }

    /// The byte limit of a reload, which fills a key from its low watermark to its limit.
    pub(super) fn max_reload_bytes(&self) -> usize {
        self.max_key_bytes - low_watermark(self.max_key_bytes)
    }
}

fn max_key_bytes(batch_bytes: usize, long_call: Load) -> usize {
    (batch_bytes / KEY_BYTES_DIVISOR).max(long_call.bytes).max(1)
}

/// A key is reloaded when it is down to a quarter of its limit.
const fn low_watermark(limit: usize) -> usize {
    limit / 4
}
