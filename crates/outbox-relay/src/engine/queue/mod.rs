//! Holds the events that have been read, and decides which may be published next.
//!
//! The fetch stage adds events, the dispatch stage takes them, and each taken event is *in flight* until it either
//! finishes or is put back. Events are kept by *key*: their aggregate, or on an unordered route the event itself. A key
//! with events in flight hands out no others, which is what keeps them in order.
//!
//! A key's first queued event is its *head*, and the key's [`State`] says what that head waits for. The key is *stuck*
//! if the wait may be long, as for a retry. An event that does not fit in memory is *spilled*: only its ID is kept,
//! until a read *reloads* it.
//!
//! [`Queue`] owns the data, and is all that the stages see. Its methods are grouped by topic below, and leave the
//! decisions to the submodules.

mod batch;
mod crash_suspects;
mod eviction;
mod group;
mod intake;
mod keys;
mod limits;
mod lists;
mod memory;
mod refresh;
mod reserve;
mod scheduler;
mod search;
mod spill;
mod state;
mod suspects;
mod wait_reason;
mod waiters;
mod work;

use std::collections::BTreeSet;
use std::sync::Arc;

use outbox_core::{Buckets, Claimed, RetryState, Unwanted};
use tokio::time::Instant;

pub(super) use self::batch::BatchLimits;
use self::crash_suspects::CrashSuspects;
use self::eviction::Evictor;
pub(super) use self::group::Group;
use self::intake::Intake;
use self::keys::Keys;
pub(super) use self::keys::Load;
use self::memory::Memory;
pub(super) use self::refresh::{Refreshed, Waiting};
use self::scheduler::Scheduler;
use self::spill::MAX_SPILLED_AGGREGATES;
pub(super) use self::spill::Reload;
use self::state::State;
pub(super) use self::wait_reason::WaitReason;
use super::deadline::earlier;
use super::event::{AggregateHash, BoxedEvent, Event, Key};
use crate::telemetry::BatchTimer;
use crate::{Ordering, RouteConfig};

/// The events that have been read and are not in flight, and what is remembered of the spilled ones.
#[derive(Debug)]
pub(super) struct Queue {
    ordering: Ordering,
    keys: Keys,
    /// Spills a key's later events if it has too many, and has them reloaded.
    memory: Memory,
    /// Spills whole keys if too many are stuck.
    evictor: Evictor,
    crash_suspects: CrashSuspects,
    /// The keys that get a new state at the next [`Queue::update_states`].
    needs_update: Vec<Key>,
    /// The *buckets*, or partitions of the route's aggregates, that are being released to another relay.
    buckets_to_release: Buckets,
    /// The IDs that were passed to [`Queue::forget`] since the last read.
    forgotten: Vec<i64>,
}

impl Queue {
    pub(super) fn new(config: &RouteConfig, now: Instant) -> Self {
        Self {
            ordering: config.ordering,
            keys: Keys::default(),
            memory: Memory::new(config),
            evictor: Evictor::new(config),
            crash_suspects: CrashSuspects::new(now),
            needs_update: Vec::new(),
            buckets_to_release: Buckets::NONE,
            forgotten: Vec::new(),
        }
    }

    /// Borrows the parts of the queue that are needed to change the state of keys.
    fn scheduler(&mut self, now: Instant) -> Scheduler<'_> {
        Scheduler {
            keys: &mut self.keys,
            memory: &mut self.memory,
            evictor: &mut self.evictor,
            crash_suspects: &self.crash_suspects,
            now,
        }
    }
}

/// Size and progress.
impl Queue {
    /// The number and size of queued events whose keys are not stuck.
    pub(super) fn active(&self) -> Load {
        self.keys.active()
    }

    /// The number and size of queued events whose keys are stuck.
    pub(super) fn stuck(&self) -> Load {
        self.keys.stuck()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.active().events == 0 && self.stuck().events == 0 && self.spilled_aggregates() == 0
    }

    /// Whether the queue has no work. Any remaining events then wait for a stored retry, a paused topic or an operator.
    pub(super) fn is_idle(&self) -> bool {
        !work::has_work(&self.keys, &self.memory, &self.evictor)
    }

    /// Whether the key has events to publish that do not wait for a retry delay or an operator.
    pub(super) fn is_progressing(&self, key: Key) -> bool {
        work::is_progressing(&self.keys, &self.memory, key, self.ordering)
    }

    /// The number of events that are blocked until an operator acts, including spilled ones.
    pub(super) fn blocked_events(&self) -> usize {
        let in_memory = self.keys.heads().filter(|head| head.blocked).count();
        in_memory + self.evictor.blocked_count()
    }

    /// When the next retry or reload is due.
    pub(super) fn next_due(&self) -> Option<Instant> {
        earlier(self.keys.lists().next_due(), self.memory.spill.next_due())
    }
}

/// Reading new events.
impl Queue {
    /// The key that an event from the store has in this queue.
    pub(super) fn key_of(&self, claimed: &Claimed) -> Key {
        Key::of_claimed(claimed, self.ordering)
    }

    /// The aggregates that the next read of new events may skip, because their events would only be spilled.
    pub(super) fn unwanted(&self) -> Unwanted {
        if self.ordering == Ordering::Aggregate { self.memory.spill.unwanted() } else { Unwanted::default() }
    }

    /// Queues the events of a read of new events, and spills those that do not fit.
    ///
    /// `skipped` has each [unwanted](Self::unwanted) aggregate that the read did skip, with the last skipped ID.
    /// `timer` measures how long the events take to deliver.
    pub(super) fn add_new_events(
        &mut self,
        events: Vec<Claimed>,
        skipped: &[(AggregateHash, i64)],
        timer: Option<Arc<BatchTimer>>,
        now: Instant,
    ) {
        let ordering = self.ordering;
        Intake::new(self.scheduler(now), ordering, timer).add_new_events(events, skipped);
    }
}

/// Spilling and reloading.
impl Queue {
    pub(super) fn spilled_aggregates(&self) -> usize {
        self.memory.spill.aggregate_count()
    }

    /// Whether so many aggregates have spilled events that no new events may be read.
    pub(super) fn has_too_many_spilled_aggregates(&self) -> bool {
        self.spilled_aggregates() >= MAX_SPILLED_AGGREGATES
    }

    pub(super) fn is_spilled(&self, aggregate: AggregateHash, id: i64) -> bool {
        self.memory.spill.covers(aggregate, id)
    }

    /// Changes the memory limits, and spills the stuck keys that no longer fit.
    pub(super) fn resize(&mut self, budget: Load, batch_bytes: usize, now: Instant) {
        self.memory.limits.resize(budget, batch_bytes);
        self.evictor.enforce_budget(&mut self.keys, &mut self.memory, now);
    }

    /// Spills the events that keys have read far ahead, so that a few slow keys cannot fill the queue and block reads.
    pub(super) fn spill_read_ahead(&mut self) {
        self.memory.spill_read_ahead(&mut self.keys);
    }

    /// Spills all queued events of a key, to free memory for other keys. The key cannot advance for a while: its event
    /// in flight has failed, and the database is holding up the write that stores this failure.
    pub(super) fn spill_until_written_back(&mut self, key: Key) {
        self.keys.update(key, |entry| entry.awaits_write_back = true);
        self.memory.spill_all(&mut self.keys, key);
    }

    /// Treats an event that reads have missed as spilled, so that it is reloaded.
    pub(super) fn reload_missed(&mut self, aggregate: AggregateHash, id: i64) {
        self.memory.reload_missed(aggregate, id);
    }

    pub(super) fn wants_reload(&self) -> bool {
        self.memory.spill.has_requests()
    }

    pub(super) fn max_reload_bytes(&self) -> usize {
        self.memory.limits.max_reload_bytes()
    }

    /// Plans a read of spilled events. Returns `None` if no aggregate needs its spilled events now.
    pub(super) fn begin_reload(&mut self, now: Instant) -> Option<Reload> {
        self.memory.spill.request_due(now);
        self.memory.spill.begin_reload()
    }

    /// Queues the events that a reload returned, and spills those that do not fit.
    pub(super) fn end_reload(
        &mut self,
        reload: &Reload,
        scanned_through_id: i64,
        events: Vec<Claimed>,
        timer: Option<Arc<BatchTimer>>,
        now: Instant,
    ) {
        let ordering = self.ordering;
        Intake::new(self.scheduler(now), ordering, timer).add_reloaded_events(reload, events);

        self.memory.end_reload(&self.keys, reload, scanned_through_id);
    }

    /// Ends a reload that has failed. All its events stay spilled.
    pub(super) fn abort_reload(&mut self, reload: &Reload) {
        self.memory.abort_reload(&self.keys, reload);
    }
}

/// Taking events to publish. `wait_reason` says why a head cannot be sent to its topic now. Such a key is passed over,
/// and waits for that topic.
impl Queue {
    pub(super) fn ready_keys(&self) -> usize {
        self.keys.list_len(&State::Ready)
    }

    pub(super) fn has_ready(&self) -> bool {
        self.ready_keys() > 0
    }

    /// Takes a batch from the ready keys, round robin. A key may add several events if `keeps_order` says of its head
    /// that the publisher can keep them in order.
    pub(super) fn take(
        &mut self,
        limits: BatchLimits,
        now: Instant,
        wait_reason: impl Fn(&Event) -> Option<WaitReason>,
        keeps_order: impl Fn(&Event) -> bool,
    ) -> Vec<BoxedEvent> {
        batch::take(&mut self.scheduler(now), limits, wait_reason, keeps_order)
    }

    /// Returns the next event that can be sent, without taking it.
    pub(super) fn skip_to_sendable(
        &mut self,
        now: Instant,
        wait_reason: impl Fn(&Event) -> Option<WaitReason>,
    ) -> Option<&Event> {
        let key = self.scheduler(now).skip_to_sendable(wait_reason)?;
        self.keys.head(key)
    }

    /// Takes the next event that can be sent, and others that `may_join` accepts, for a consumer to handle in one
    /// transaction.
    pub(super) fn take_group(
        &mut self,
        group: Group<'_>,
        limits: BatchLimits,
        now: Instant,
        wait_reason: impl Fn(&Event) -> Option<WaitReason>,
        may_join: impl Fn(&Event) -> bool,
    ) -> Vec<BoxedEvent> {
        group::take(&mut self.scheduler(now), group, limits, wait_reason, may_join)
    }
}

/// Returning the events that were taken.
impl Queue {
    /// Records that an event has left the queue for good.
    pub(super) fn finish(&mut self, event: &Event) {
        self.leave_flight(event.key);
    }

    /// Returns an event to its key, to be published again. If its bucket is being released, it is dropped instead.
    pub(super) fn put_back(&mut self, event: BoxedEvent) {
        self.leave_flight(event.key);

        if self.buckets_to_release.contains(event.bucket) {
            self.forget(event.id());
        } else {
            self.keys.insert_event(event);
        }
    }

    /// Records that the key has one event fewer in flight.
    fn leave_flight(&mut self, key: Key) {
        self.keys.update(key, |entry| entry.in_flight -= 1);

        // A key's events usually return one after another, so this avoids most duplicates. The others are harmless.
        if self.needs_update.last() != Some(&key) {
            self.needs_update.push(key);
        }
    }

    /// Limits the key's next batch to fewer events than it has in flight now, because the publisher could not keep so
    /// many in order.
    pub(super) fn lower_max_per_batch(&mut self, key: Key) {
        self.keys.lower_max_per_batch(key);
    }

    /// Gives a new state to the keys whose events have returned or whose delay has elapsed.
    pub(super) fn update_states(&mut self, now: Instant) {
        // Sorting makes the result independent of the order in which the events returned.
        let mut keys = std::mem::take(&mut self.needs_update);
        keys.sort_unstable();
        for key in keys.drain(..) {
            self.scheduler(now).update_state(key);
        }
        // Keep the allocation.
        self.needs_update = keys;

        self.scheduler(now).wake_due();
    }
}

/// Keys that wait for their topic. A topic is *busy* if it has reached its limit of concurrent requests, *slow* if
/// those also take long, and *paused* if it is failing.
impl Queue {
    /// The topics that have keys waiting for one of their requests to end.
    pub(super) fn busy_or_slow_topics(&self) -> BTreeSet<Arc<str>> {
        let lists = self.keys.lists();
        let with_keys_in_memory = lists.busy_topics().chain(lists.slow_topics());
        with_keys_in_memory.chain(self.evictor.slow_topics()).cloned().collect()
    }

    pub(super) fn has_keys_for_busy_topic(&self, topic: &Arc<str>) -> bool {
        self.keys.list_len(&State::TopicBusy(Arc::clone(topic))) > 0
    }

    /// The number of keys in memory that wait for one of the topic's requests to end.
    pub(super) fn keys_waiting_for_request(&self, topic: &Arc<str>) -> usize {
        self.keys.waiting_for_request(topic)
    }

    /// Wakes the next key that waits for this topic because it is busy or slow. Returns 1, or 0 if there is none.
    pub(super) fn wake_one(&mut self, topic: &Arc<str>, now: Instant) -> usize {
        self.scheduler(now).wake_one_for_request(topic)
    }

    /// Wakes all keys that wait for this topic because it is busy. Returns their number.
    pub(super) fn wake_busy(&mut self, topic: &Arc<str>, now: Instant) -> usize {
        self.scheduler(now).wake_all(&State::TopicBusy(Arc::clone(topic)))
    }

    /// Wakes all keys that wait for this topic because it is paused, and reloads the spilled ones.
    pub(super) fn wake_paused(&mut self, topic: &Arc<str>, now: Instant) {
        self.evictor.reload_for_resumed_topic(&mut self.memory, topic, now);
        self.scheduler(now).wake_all(&State::TopicPaused(Arc::clone(topic)));
    }

    /// Takes an event with which to test whether a paused topic has recovered.
    pub(super) fn take_for_probe(&mut self, topic: &Arc<str>) -> Option<BoxedEvent> {
        let key = self.keys.pop_key(&State::TopicPaused(Arc::clone(topic)))?;
        self.keys.take_head(key)
    }
}

/// Suspects, which are published alone. A *connection suspect* is an event that may be breaking the connection, and a
/// *crash suspect* one that may be crashing the relay. `paused_topic` returns an event's topic if that is paused.
impl Queue {
    pub(super) fn has_connection_suspect(&self) -> bool {
        self.keys.list_len(&State::ConnectionSuspect) > 0
    }

    pub(super) fn take_connection_suspect(
        &mut self,
        now: Instant,
        paused_topic: impl Fn(&Event) -> Option<Arc<str>>,
    ) -> Option<BoxedEvent> {
        suspects::take_connection_suspect(&mut self.scheduler(now), paused_topic)
    }

    pub(super) fn has_crash_suspect(&self) -> bool {
        self.keys.list_len(&State::CrashSuspect) > 0
    }

    pub(super) fn is_crash_suspect(&self, event: &Event) -> bool {
        self.crash_suspects.contains(event)
    }

    pub(super) fn take_crash_suspect(
        &mut self,
        now: Instant,
        paused_topic: impl Fn(&Event) -> Option<Arc<str>>,
    ) -> Option<BoxedEvent> {
        suspects::take_crash_suspect(&mut self.scheduler(now), paused_topic)
    }

    /// Sets the buckets whose events are all crash suspects. Keys that are no longer suspected become ready.
    pub(super) fn set_suspect_buckets(&mut self, buckets: Buckets, now: Instant) {
        self.crash_suspects.set_buckets(buckets);
        self.scheduler(now).wake_all(&State::CrashSuspect);
    }

    /// Stops suspecting events of this type merely for being in a suspect bucket, until another bucket becomes one.
    pub(super) fn exempt_from_suspicion(&mut self, event_type: &str, now: Instant) {
        self.crash_suspects.exempt(event_type);
        self.scheduler(now).wake_all(&State::CrashSuspect);
    }
}

/// Events that leave memory. The store's cursor tracks each event that it has returned, so as not to return it twice.
/// Each read therefore tells the cursor which events were spilled since the last read, and which it can *forget*.
impl Queue {
    /// Has the cursor forget an event that was deleted, or whose bucket is being released.
    pub(super) fn forget(&mut self, id: i64) {
        self.forgotten.push(id);
    }

    /// Takes the IDs that were forgotten since the last call.
    pub(super) fn take_forgotten(&mut self) -> Vec<i64> {
        std::mem::take(&mut self.forgotten)
    }

    /// Takes the IDs that were spilled since the last call.
    pub(super) fn take_newly_spilled(&mut self) -> Vec<i64> {
        self.memory.take_newly_spilled()
    }

    /// Sets the buckets being released. Their queued events are dropped now, and in-flight events when they return.
    pub(super) fn set_buckets_to_release(&mut self, buckets: Buckets) {
        let added = buckets.difference(self.buckets_to_release);
        self.buckets_to_release = buckets;

        self.evictor.remove_blocked_in(added);
        for (key, aggregate) in self.keys.in_buckets(added) {
            for event in self.keys.remove_all_events(key) {
                self.forget(event.id());
            }
            self.memory.spill.remove(aggregate);
            self.needs_update.push(key);
        }
    }

    /// Cancels the reloads of all spilled events. Call this when buckets are gained: the cursor then scans from the
    /// start, and returns those events as new ones.
    ///
    /// Reloading them as well could break their order. Suppose that a bucket is released and regained while events 1
    /// and 2 are being reloaded. They are discarded on arrival, but count as reloaded. The next reload would bring
    /// event 3, which could then be published before the scan has found 1 and 2 again.
    pub(super) fn forget_all_spilled(&mut self) {
        self.memory.spill.clear();
        self.evictor.clear();
        self.forgotten.extend(self.memory.take_newly_spilled());
    }
}

/// Refreshing: reading the stored state of waiting events again, in case an operator has retried or deleted them.
impl Queue {
    /// The number of delayed and blocked events, through which [`Queue::begin_refresh`] pages.
    pub(super) fn delayed_or_blocked_count(&self) -> usize {
        self.keys.lists().delayed().len() + self.evictor.blocked_count()
    }

    /// Returns a page of the events to refresh. The first page also removes obsolete entries from the list of delayed
    /// keys.
    pub(super) fn begin_refresh(&mut self, offset: usize, max: usize) -> Vec<Waiting> {
        if offset == 0 {
            self.keys.prune_delayed();
        }

        refresh::page(&self.keys, self.evictor.waiters(), offset, max)
    }

    /// Applies the stored state of an event from [`Queue::begin_refresh`].
    pub(super) fn apply_stored_state(&mut self, waiting: &Waiting, stored: RetryState, now: Instant) -> Refreshed {
        refresh::apply(&mut self.scheduler(now), waiting, stored)
    }
}

#[cfg(test)]
mod tests;
