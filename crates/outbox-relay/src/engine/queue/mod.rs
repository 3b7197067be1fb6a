//! Holds the events that have been read, and decides which may be published next.
//!
//! The fetch stage adds events, the dispatch stage takes them in batches, and each taken event later either finishes or
//! is put back. Events are kept by *key*: their aggregate, or on an unordered route the event itself. A key's first
//! queued event is its *head*, and its [`State`] says what that head waits for. A key with events in flight hands out
//! no others, which is what keeps them in order.
//!
//! A key is *stuck* if its head may wait for long: for a retry, for a topic that is paused or slow, or because it may
//! be breaking the connection. An event that does not fit in memory is *spilled*: [`Memory`] remembers only its ID, and
//! has it *reloaded* later. The *lane*, which is the store's cursor, must be told of every event that leaves memory.

mod batch;
mod crash_tests; // Which events are tested for crashing the relay. These are not unit tests.
mod keys;
mod limits;
mod lists;
mod memory;
mod refresh;
mod reserve;
mod search;
mod spill;
mod state;
mod waiters;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use outbox_core::{Buckets, Claimed, RetryState, Unwanted};
use tokio::time::Instant;

use self::batch::Batch;
pub(super) use self::batch::{BatchLimits, Group};
use self::crash_tests::CrashSuspects;
use self::keys::Keys;
pub(super) use self::keys::Load;
use self::memory::Memory;
pub(super) use self::refresh::{Refreshed, Waiting};
use self::spill::MAX_SPILLED_AGGREGATES;
pub(super) use self::spill::Reload;
use self::state::State;
use super::deadline::earlier;
use super::event::{AggregateHash, BoxedEvent, Event, Key, aggregate_of};
use crate::telemetry::BatchTimer;
use crate::{Ordering, RouteConfig};

/// The events that have been read and are not in flight, and what is remembered of the spilled ones.
#[derive(Debug)]
pub(super) struct Queue {
    is_ordered: bool,
    keys: Keys,
    /// Keys that need a new state at the next [`Queue::update_states`], because one of their in-flight events has
    /// finished or been put back, or because their bucket is being released.
    needs_update: Vec<Key>,
    memory: Memory,
    crash_suspects: CrashSuspects,
    /// The buckets that are being released to another relay.
    buckets_to_release: Buckets,
    /// The IDs that the next read tells the lane to stop tracking.
    forgotten: Vec<i64>,
}

impl Queue {
    pub(super) fn new(config: &RouteConfig, now: Instant) -> Self {
        Self {
            is_ordered: config.ordering == Ordering::Aggregate,
            keys: Keys::default(),
            needs_update: Vec::new(),
            memory: Memory::new(config),
            crash_suspects: CrashSuspects::new(now),
            buckets_to_release: Buckets::NONE,
            forgotten: Vec::new(),
        }
    }

    /// Changes the memory limits, and spills the stuck events that no longer fit.
    pub(super) fn resize(&mut self, budget: Load, batch_bytes: usize, now: Instant) {
        self.memory.resize(&mut self.keys, budget, batch_bytes, now);
    }

    /// The number and size of queued events whose keys are not stuck.
    pub(super) fn active(&self) -> Load {
        self.keys.active()
    }

    /// The same for stuck keys.
    pub(super) fn stuck(&self) -> Load {
        self.keys.stuck()
    }

    pub(super) fn spilled_aggregates(&self) -> usize {
        self.memory.spill.aggregate_count()
    }

    pub(super) fn is_spilled(&self, aggregate: AggregateHash, id: i64) -> bool {
        self.memory.spill.covers(aggregate, id)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.active().events + self.stuck().events + self.spilled_aggregates() == 0
    }

    /// Whether so many aggregates have spilled events that no new events may be read.
    pub(super) fn has_too_many_spilled_aggregates(&self) -> bool {
        self.spilled_aggregates() >= MAX_SPILLED_AGGREGATES
    }

    pub(super) fn ready_keys(&self) -> usize {
        self.keys.count_in_state(&State::Ready)
    }

    pub(super) fn has_ready(&self) -> bool {
        self.ready_keys() > 0
    }

    pub(super) fn has_connection_suspect(&self) -> bool {
        self.keys.count_in_state(&State::ConnectionSuspect) > 0
    }

    pub(super) fn has_crash_suspect(&self) -> bool {
        self.keys.count_in_state(&State::CrashSuspect) > 0
    }

    pub(super) fn is_crash_suspect(&self, event: &Event) -> bool {
        self.crash_suspects.contains(event)
    }

    /// Whether the queue has no work. Any remaining events then wait for a stored retry, a paused topic or an operator.
    pub(super) fn is_idle(&self) -> bool {
        let has_work = self.active().events > 0 || self.wants_reload() || self.has_stuck_work();
        !has_work
    }

    /// Whether some stuck key counts as work, because the relay will get to it without outside help.
    fn has_stuck_work(&self) -> bool {
        self.has_connection_suspect() || self.slow_topics().next().is_some() || self.heads().any(is_unfinished_work)
    }

    /// Whether the key has events to publish that do not wait for a retry delay or an operator.
    pub(super) fn is_progressing(&self, key: Key) -> bool {
        match self.keys.get(key) {
            Some(entry) => !matches!(entry.state, State::Delayed(_)),
            // Spilled events are tracked by aggregate, so on an unordered route this finds none.
            None => self.memory.spill.will_reload(key.as_aggregate()),
        }
    }

    /// The number of events that are blocked until an operator acts, including spilled ones.
    pub(super) fn blocked_events(&self) -> usize {
        self.heads().filter(|head| head.blocked).count() + self.memory.waiters.blocked().len()
    }

    fn heads(&self) -> impl Iterator<Item = &BoxedEvent> {
        self.keys.iter().filter_map(|(_, entry)| entry.events.first())
    }

    /// When the next delayed key or postponed reload is due.
    pub(super) fn next_due(&self) -> Option<Instant> {
        earlier(self.keys.lists().next_due(), self.memory.spill.next_due())
    }

    /// The key that an event from the store has in this queue.
    pub(super) fn key_of(&self, claimed: &Claimed) -> Key {
        if self.is_ordered { Key::of_aggregate(aggregate_of(claimed)) } else { Key::of_row(claimed.envelope.id) }
    }

    /// Queues the events of a read of new events, and spills those that do not fit.
    ///
    /// The read was allowed to skip the aggregates in [`Self::unwanted`]. `skipped` has each aggregate that it did
    /// skip, with the last skipped ID. `timer` measures how long these events take to deliver.
    pub(super) fn add_new_events(
        &mut self,
        events: Vec<Claimed>,
        skipped: &[(AggregateHash, i64)],
        timer: Option<Arc<BatchTimer>>,
        now: Instant,
    ) {
        for claimed in events {
            let key = self.key_of(&claimed);
            let aggregate = aggregate_of(&claimed);
            let id = claimed.envelope.id;

            if self.memory.admits_new_event(&self.keys, key, aggregate, id) {
                self.insert(claimed, timer.as_ref(), now);
            } else {
                self.memory.spill_event(aggregate, id);
                self.memory.reload_if_low(&self.keys, Key::of_aggregate(aggregate));
            }
        }

        for &(aggregate, id) in skipped {
            self.memory.spill.record_skipped(aggregate, id);
        }
    }

    /// The aggregates whose events the next read of new events may skip, because they would only be spilled.
    pub(super) fn unwanted(&self) -> Unwanted {
        if self.is_ordered { self.memory.spill.unwanted() } else { Unwanted::default() }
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

    /// Queues the events that a reload returned, and spills those that do not fit. It scanned all IDs up to `covered`.
    pub(super) fn end_reload(
        &mut self,
        reload: &Reload,
        covered: i64,
        events: Vec<Claimed>,
        timer: Option<Arc<BatchTimer>>,
        now: Instant,
    ) {
        // An aggregate's limit depends on how many events it held before the reload, so it is computed only once.
        let mut limit_by_aggregate = HashMap::new();

        for claimed in events {
            let key = self.key_of(&claimed);
            let aggregate = aggregate_of(&claimed);
            let limit = *limit_by_aggregate
                .entry(aggregate)
                .or_insert_with(|| self.memory.limit_after_reload(&self.keys, reload, aggregate));

            if self.memory.admits_reloaded_event(&self.keys, key, aggregate, limit) {
                self.insert(claimed, timer.as_ref(), now);
            } else {
                self.memory.spill_event(aggregate, claimed.envelope.id);
            }
        }

        self.memory.end_reload(&self.keys, reload, covered);
    }

    /// Ends a reload that has failed. All its events stay spilled.
    pub(super) fn abort_reload(&mut self, reload: &Reload) {
        // The reload was to start just after this ID, so it has covered none of its range.
        let covered = reload.after;
        self.memory.end_reload(&self.keys, reload, covered);
    }

    fn insert(&mut self, claimed: Claimed, timer: Option<&Arc<BatchTimer>>, now: Instant) {
        // If the event was spilled while it was blocked, that record is now obsolete.
        self.memory.waiters.remove_blocked(claimed.envelope.id);

        let key = self.key_of(&claimed);
        let mut event = Event::new(claimed, key, now);
        event.timer = timer.cloned();

        self.keys.insert_event(event);
        self.update_state(key, now);
    }

    /// Treats an event that reads have missed as spilled, so that it is reloaded.
    pub(super) fn reload_missed(&mut self, aggregate: AggregateHash, id: i64) {
        self.memory.reload_missed(aggregate, id);
    }

    /// Takes a batch from the ready keys, round robin.
    ///
    /// If `wait_reason` gives a reason for a key's head, the key waits for its topic instead. `keeps_order` says
    /// whether the publisher can keep a head and its successors in order, so that the key may add several events.
    pub(super) fn take(
        &mut self,
        limits: BatchLimits,
        now: Instant,
        wait_reason: impl Fn(&Event) -> Option<WaitReason>,
        keeps_order: impl Fn(&Event) -> bool,
    ) -> Vec<BoxedEvent> {
        Batch::new(self, limits).fill(now, wait_reason, keeps_order)
    }

    /// Makes ready keys wait for their topics until one is found that can be sent, and returns its head. That event
    /// stays queued, and is the next to be taken.
    pub(super) fn skip_to_sendable(
        &mut self,
        now: Instant,
        wait_reason: impl Fn(&Event) -> Option<WaitReason>,
    ) -> Option<&Event> {
        let key = self.pop_sendable(&State::Ready, now, wait_reason)?;
        self.keys.return_to_front(key, &State::Ready);
        self.keys.head(key)
    }

    /// Takes the events that a consumer handles in one transaction: the one that
    /// [`skip_to_sendable`](Self::skip_to_sendable) has just returned, and others that `may_join` accepts.
    pub(super) fn take_group(
        &mut self,
        group: Group<'_>,
        limits: BatchLimits,
        now: Instant,
        wait_reason: impl Fn(&Event) -> Option<WaitReason>,
        may_join: impl Fn(&Event) -> bool,
    ) -> Vec<BoxedEvent> {
        Batch::new(self, limits).fill_group(group, now, wait_reason, may_join)
    }

    /// Takes the next event that may be breaking the connection. `paused_topic` returns an event's topic if that is
    /// paused.
    pub(super) fn take_connection_suspect(
        &mut self,
        now: Instant,
        paused_topic: impl Fn(&Event) -> Option<Arc<str>>,
    ) -> Option<BoxedEvent> {
        let wait_reason = |head: &Event| match paused_topic(head) {
            // The paused topic may be why the event lost its acknowledgements, so the event normally waits for the
            // topic. If it has since lost one more while testing that topic, it is sent alone after all.
            Some(topic) if !head.suspicion.has_failed_probe() => Some(WaitReason::TopicPaused(topic)),
            _ => None,
        };

        let key = self.pop_sendable(&State::ConnectionSuspect, now, wait_reason)?;
        self.keys.take_head(key)
    }

    /// Takes the next event that may be crashing the relay. Events of paused topics wait for their topic.
    pub(super) fn take_crash_suspect(
        &mut self,
        now: Instant,
        paused_topic: impl Fn(&Event) -> Option<Arc<str>>,
    ) -> Option<BoxedEvent> {
        let key =
            self.pop_sendable(&State::CrashSuspect, now, |head| paused_topic(head).map(WaitReason::TopicPaused))?;
        let event = self.keys.take_head(key)?;

        // After repeated crashes, all events of a key may leave this way, so it may now need its spilled ones.
        self.memory.reload_if_low(&self.keys, key);
        Some(event)
    }

    /// Takes an event with which to test whether a paused topic has recovered.
    pub(super) fn take_for_probe(&mut self, topic: &Arc<str>) -> Option<BoxedEvent> {
        let key = self.keys.pop_key(&State::TopicPaused(Arc::clone(topic)))?;
        self.keys.take_head(key)
    }

    /// Takes the next key in this state whose head can be sent. The keys before it go on to wait for their topics.
    fn pop_sendable(
        &mut self,
        state: &State,
        now: Instant,
        wait_reason: impl Fn(&Event) -> Option<WaitReason>,
    ) -> Option<Key> {
        while let Some(key) = self.keys.pop_key(state) {
            match self.keys.head(key).and_then(&wait_reason) {
                Some(reason) => self.enter_or_stay_in(key, reason.into_state(), now),
                None => return Some(key),
            }
        }
        None
    }

    /// The topics that have keys waiting for one of their requests to end.
    pub(super) fn busy_or_slow_topics(&self) -> BTreeSet<Arc<str>> {
        self.keys.lists().busy_topics().chain(self.slow_topics()).cloned().collect()
    }

    /// The slow topics that have waiting keys, in memory or spilled.
    fn slow_topics(&self) -> impl Iterator<Item = &Arc<str>> {
        self.keys.lists().slow_topics().chain(self.memory.waiters.slow_topics())
    }

    pub(super) fn has_keys_for_busy_topic(&self, topic: &Arc<str>) -> bool {
        self.keys.count_in_state(&State::TopicBusy(Arc::clone(topic))) > 0
    }

    /// The number of keys in memory that wait for one of the topic's requests to end.
    pub(super) fn keys_waiting_for_request(&self, topic: &Arc<str>) -> usize {
        self.keys.count_in_state(&State::TopicBusy(Arc::clone(topic)))
            + self.keys.count_in_state(&State::TopicSlow(Arc::clone(topic)))
    }

    /// Wakes the next key that waits for one of the topic's requests to end. Like [`wake_busy`](Self::wake_busy), this
    /// returns the number of keys woken.
    pub(super) fn wake_one(&mut self, topic: &Arc<str>, now: Instant) -> usize {
        // If the topic is slow, only some of the keys that wait for it are in memory. Those must not run out.
        self.memory.refill_reserve_before_wake(&self.keys, topic, now);

        let woken = self.wake(&State::TopicSlow(Arc::clone(topic)), 1, now);
        if woken > 0 {
            return woken;
        }
        self.wake(&State::TopicBusy(Arc::clone(topic)), 1, now)
    }

    /// Wakes all keys that wait for this topic because it is busy. Returns their number.
    pub(super) fn wake_busy(&mut self, topic: &Arc<str>, now: Instant) -> usize {
        self.wake(&State::TopicBusy(Arc::clone(topic)), usize::MAX, now)
    }

    /// Wakes all keys that wait for this topic because it is paused, and reloads the spilled ones.
    pub(super) fn wake_paused(&mut self, topic: &Arc<str>, now: Instant) {
        self.memory.reload_for_resumed_topic(topic, now);
        self.wake(&State::TopicPaused(Arc::clone(topic)), usize::MAX, now);
    }

    /// Sets the buckets whose events are all crash suspects. Keys that are no longer suspected become ready.
    pub(super) fn set_suspect_buckets(&mut self, buckets: Buckets, now: Instant) {
        self.crash_suspects.set_buckets(buckets);
        self.wake(&State::CrashSuspect, usize::MAX, now);
    }

    /// Stops suspecting events of this type merely for being in a suspect bucket, until another bucket becomes one.
    pub(super) fn exempt_from_suspicion(&mut self, event_type: &str, now: Instant) {
        self.crash_suspects.exempt(event_type);
        self.wake(&State::CrashSuspect, usize::MAX, now);
    }

    /// Ends the wait of up to `count` keys that are in this state, and returns how many there were.
    fn wake(&mut self, state: &State, count: usize, now: Instant) -> usize {
        // Take all keys first, because some may enter the same state again.
        let keys: Vec<_> = std::iter::from_fn(|| self.keys.pop_key(state)).take(count).collect();

        for &key in &keys {
            let Some(head) = self.keys.head(key) else { continue };
            let next = State::after_wait(head, &self.crash_suspects, now);
            self.enter(key, next, now);
        }

        keys.len()
    }

    /// Limits a key's next batch to the part of this one that the publisher accepted. It has handed the other events
    /// back, because it could not keep them in order.
    ///
    /// Call this for each of those before its [`put_back`](Self::put_back), and before any accepted event finishes. At
    /// the last call, the key's other events in flight are then exactly the accepted ones.
    pub(super) fn lower_max_per_batch(&mut self, key: Key) {
        self.keys.update(key, |entry| {
            let others_in_flight = entry.in_flight - 1;
            entry.lower_max_per_batch(others_in_flight);
        });
    }

    /// Returns an in-flight event to its key, to be published again.
    pub(super) fn put_back(&mut self, event: BoxedEvent) {
        self.finish(&event);

        if self.buckets_to_release.contains(event.bucket) {
            self.forget(event.id());
        } else {
            self.keys.insert_event(event);
        }
    }

    /// Records that an event is no longer in flight, so that its key can get a new state.
    pub(super) fn finish(&mut self, event: &Event) {
        self.keys.update(event.key, |entry| entry.in_flight -= 1);

        // A key's events usually finish one after another, so this avoids most duplicates. The others are harmless.
        if self.needs_update.last() != Some(&event.key) {
            self.needs_update.push(event.key);
        }
    }

    /// Gives a new state to the keys whose in-flight events have finished or whose delay has elapsed.
    pub(super) fn update_states(&mut self, now: Instant) {
        // Sorting makes the result independent of the order in which the events finished.
        let mut keys = std::mem::take(&mut self.needs_update);
        keys.sort_unstable();
        for key in keys.drain(..) {
            self.update_state(key, now);
        }
        // Keep the allocation.
        self.needs_update = keys;

        while let Some(key) = self.keys.pop_due_key(now) {
            self.update_state(key, now);
        }
        self.memory.spill.request_due(now);
    }

    /// Derives a key's state from its head, or removes the key if it has no events left.
    fn update_state(&mut self, key: Key, now: Instant) {
        let Some(entry) = self.keys.get(key) else { return };
        if entry.in_flight > 0 {
            // The state stays, but the key may need its spilled events soon.
            self.memory.reload_if_low(&self.keys, key);
            return;
        }

        let Some(head) = entry.events.first() else {
            // If the key has spilled events, it needs them now.
            self.memory.spill.request_reload(entry.aggregate);
            self.keys.remove_key(key);
            return;
        };

        let next = entry.state.next(head, &self.crash_suspects, now);
        self.enter_or_stay_in(key, next, now);
    }

    /// Like [`enter`](Self::enter), but a key that is already in this state is not added to its list again.
    fn enter_or_stay_in(&mut self, key: Key, state: State, now: Instant) {
        if self.keys.is_in(key, &state) {
            self.memory.spill_or_reload(&mut self.keys, key, now);
        } else {
            self.enter(key, state, now);
        }
    }

    /// Adds a key to the list of those in this state, and spills or reloads its events to suit the state.
    fn enter(&mut self, key: Key, state: State, now: Instant) {
        if state.is_stuck() {
            self.memory.shrink_for_wait(&mut self.keys, key);
        }

        self.keys.set_state(key, state);
        self.memory.spill_or_reload(&mut self.keys, key, now);
    }

    /// Spills all queued events of a key, to free memory for other keys. The key cannot advance for a while: its event
    /// in flight has failed, and the database is holding up the write that stores this failure.
    pub(super) fn spill_until_written_back(&mut self, key: Key) {
        self.keys.update(key, |entry| entry.awaits_write_back = true);
        self.memory.spill_all_but(&mut self.keys, key, 0);
    }

    /// Spills the events that keys have read far ahead, so that a few slow keys cannot fill the queue and block reads.
    pub(super) fn spill_read_ahead(&mut self) {
        self.memory.spill_read_ahead(&mut self.keys);
    }

    /// Tells the lane, at the next read, to stop tracking an event that was deleted or whose bucket is being released.
    pub(super) fn forget(&mut self, id: i64) {
        self.forgotten.push(id);
    }

    /// Takes the IDs that were forgotten since the last call, for the lane.
    pub(super) fn take_forgotten(&mut self) -> Vec<i64> {
        std::mem::take(&mut self.forgotten)
    }

    /// Takes the IDs that were spilled since the last call, for the lane.
    pub(super) fn take_newly_spilled(&mut self) -> Vec<i64> {
        self.memory.take_newly_spilled()
    }

    /// Sets the buckets being released. Their queued events are dropped now, and in-flight events when they return.
    pub(super) fn set_buckets_to_release(&mut self, buckets: Buckets) {
        let added = buckets.difference(self.buckets_to_release);
        self.buckets_to_release = buckets;
        self.memory.waiters.forget_blocked_in(added);

        let keys: Vec<_> = self
            .keys
            .iter()
            .filter(|(_, entry)| added.contains(entry.bucket))
            .map(|(key, entry)| (key, entry.aggregate))
            .collect();
        for (key, aggregate) in keys {
            let events = self.keys.truncate_events(key, 0);
            self.forgotten.extend(events.iter().map(|event| event.id()));
            self.memory.spill.forget(aggregate);
            self.needs_update.push(key);
        }
    }

    /// Stops tracking all spilled events. Call this when buckets are gained: the lane then scans from the start, and
    /// returns those events as new ones.
    ///
    /// Reloading them as well could break their order. Suppose that a bucket is released and regained while events 1
    /// and 2 are being reloaded. They are discarded on arrival, but count as reloaded. The next reload would bring
    /// event 3, which could then be published before the scan has found 1 and 2 again.
    pub(super) fn forget_all_spilled(&mut self) {
        self.memory.spill.clear();
        self.memory.waiters.clear();
        self.forgotten.extend(self.memory.take_newly_spilled());
    }

    /// The number of delayed and blocked events, through which [`Queue::begin_refresh`] pages.
    pub(super) fn delayed_or_blocked_count(&self) -> usize {
        self.keys.lists().delayed().len() + self.memory.waiters.blocked().len()
    }

    /// Returns a page of the waiting events whose stored state should be read again, in case an operator has changed
    /// it. The first page also removes obsolete entries from the list of delayed keys.
    pub(super) fn begin_refresh(&mut self, offset: usize, max: usize) -> Vec<Waiting> {
        if offset == 0 {
            self.keys.prune_delayed();
        }

        refresh::page(&self.keys, &self.memory.waiters, offset, max)
    }

    /// Applies the stored state of an event from [`Queue::begin_refresh`].
    pub(super) fn apply_stored_state(&mut self, waiting: &Waiting, stored: RetryState, now: Instant) -> Refreshed {
        refresh::apply(self, waiting, stored, now)
    }
}

/// Why an event cannot be sent to its topic now. Its key waits in the `State` of the same name.
#[derive(Debug)]
#[expect(clippy::enum_variant_names, reason = "the names are those of the states")]
pub(super) enum WaitReason {
    /// The topic is paused, or has stopped responding to its requests. [`Queue::wake_paused`] ends the wait.
    TopicPaused(Arc<str>),
    /// The topic has reached its limit of concurrent requests. [`Queue::wake_one`] ends the wait.
    TopicBusy(Arc<str>),
    /// Like `TopicBusy`, but the requests take long. The key counts as stuck, so it may be spilled.
    TopicSlow(Arc<str>),
}

impl WaitReason {
    fn into_state(self) -> State {
        match self {
            Self::TopicPaused(topic) => State::TopicPaused(topic),
            Self::TopicBusy(topic) => State::TopicBusy(topic),
            Self::TopicSlow(topic) => State::TopicSlow(topic),
        }
    }
}

/// Whether a waiting head keeps the route from being idle. That is so if it must still be tested for crashing the
/// relay, or if its latest failure was not stored, so that the store still shows it as due.
fn is_unfinished_work(head: &BoxedEvent) -> bool {
    let awaits_crash_test = head.crashes > 0 && !head.blocked;
    awaits_crash_test || head.has_unstored_delay()
}

#[cfg(test)]
mod tests;
