//! The buffer, which configuration keys and metrics call the queue. It holds the events that have been read, and
//! decides which may be published next.
//!
//! The fetch stage adds events, the dispatch stage takes them, and each taken event is in flight until it either
//! finishes or is put back. Events are kept by key. A key with events in flight hands out no others, which is what
//! keeps them in order.
//!
//! A key's [`State`] says what the head of its events waits for.
//!
//! | State               | The head waits                                         | Stuck | Ended by                  |
//! |---------------------|--------------------------------------------------------|-------|---------------------------|
//! | `Ready`             | for the next batch                                     | no    | `take`, `take_group`      |
//! | `InFlight`          | for the key's taken events to return                   | no    | `update_states`           |
//! | `Failed`            | for a retry                                            | yes   | `update_states`           |
//! | `Delayed`           | briefly, as after a request that was one too many      | yes   | `update_states`           |
//! | `TopicBusy`         | for a topic whose concurrent requests are all in use   | no    | `wake_one`, `wake_busy`   |
//! | `TopicSlow`         | for a busy topic whose requests also take long         | yes   | `wake_one`                |
//! | `TopicPaused`       | for a failing topic to recover                         | yes   | `wake_paused`             |
//! | `ConnectionSuspect` | to be sent alone, as it may be breaking the connection | yes   | `take_connection_suspect` |
//! | `CrashSuspect`      | to be sent alone, as it may be crashing the relay      | no    | `take_crash_suspect`      |
//!
//! To *wake* a key is to end its wait and decide its state afresh. It usually becomes `Ready`.
//!
//! An event that does not fit in memory is spilled, and only its ID is kept. If too many keys are stuck, some are
//! evicted, which spills all their events.
//!
//! [`Buffer`] is all that the stages see, and leaves the decisions to the submodules. Start with `keys` for the data,
//! `scheduler` for changes of state, `batch` for what is taken, and `memory` and `eviction` for what is spilled.
//! `retries` decides when a failed event is sent again.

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
mod retries;
mod scheduler;
mod search;
mod spill;
mod state;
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
use self::retries::Retries;
pub(super) use self::retries::RetryLimits;
use self::scheduler::Scheduler;
use self::spill::MAX_SPILLED_AGGREGATES;
pub(super) use self::spill::Reload;
pub(super) use self::state::State;
use super::deadline::earlier;
use super::event::{AggregateHash, BoxedEvent, Event, Key};
use crate::telemetry::BatchTimer;
use crate::{Ordering, RouteConfig};

/// The events that have been read and are not in flight, and what is remembered of the spilled ones.
#[derive(Debug)]
pub(super) struct Buffer {
    config: Arc<RouteConfig>,
    /// The buffered events and the state of each key.
    keys: Keys,
    /// The memory limits, and the IDs of the spilled events.
    memory: Memory,
    /// Chooses the stuck keys to evict, and remembers what they wait for.
    evictor: Evictor,
    retries: Retries,
    crash_suspects: CrashSuspects,
    /// The keys that get a new state at the next [`Buffer::update_states`].
    needs_update: Vec<Key>,
    /// The buckets that are being released to another relay.
    buckets_to_release: Buckets,
    /// The IDs that were passed to [`Buffer::forget`] since the last read.
    forgotten: Vec<i64>,
}

impl Buffer {
    pub(super) fn new(config: &RouteConfig, now: Instant) -> Self {
        let shared_config = Arc::new(config.clone());
        Self {
            keys: Keys::default(),
            memory: Memory::new(config),
            evictor: Evictor::new(config),
            retries: Retries::new(&shared_config, now),
            config: shared_config,
            crash_suspects: CrashSuspects::new(now),
            needs_update: Vec::new(),
            buckets_to_release: Buckets::NONE,
            forgotten: Vec::new(),
        }
    }

    /// Borrows the parts of the buffer that are needed to change the state of keys.
    fn scheduler(&mut self, now: Instant) -> Scheduler<'_> {
        Scheduler {
            config: &self.config,
            keys: &mut self.keys,
            memory: &mut self.memory,
            evictor: &mut self.evictor,
            retries: &mut self.retries,
            crash_suspects: &self.crash_suspects,
            now,
        }
    }
}

/// Size and progress.
impl Buffer {
    /// The number and size of buffered events whose keys are not stuck.
    pub(super) fn active(&self) -> Load {
        self.keys.active()
    }

    /// The number and size of buffered events whose keys are stuck.
    pub(super) fn stuck(&self) -> Load {
        self.keys.stuck()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.active().events == 0 && self.stuck().events == 0 && self.spilled_aggregates() == 0
    }

    /// Whether nothing is left but events that wait for a paused topic or a stored retry.
    pub(super) fn is_idle(&self, now: Instant) -> bool {
        !work::has_work(&self.keys, &self.memory, &self.evictor) && !self.retries.has_work(now)
    }

    /// Whether the key has events to publish that do not wait for a retry delay or an operator.
    pub(super) fn is_progressing(&self, key: Key) -> bool {
        if let Some(entry) = self.keys.get(key) {
            return !matches!(entry.state, State::Failed | State::Delayed(_));
        }

        // The key's events may all be spilled. Those are tracked by aggregate, so only such a key can be looked up.
        key.aggregate(self.config.ordering).is_some_and(|aggregate| self.memory.spilled.will_reload(aggregate))
    }

    /// The number of events that are blocked, including those that are spilled or in flight.
    pub(super) fn blocked_events(&self) -> usize {
        self.retries.after(None).filter(|(_, entry)| entry.is_blocked).count()
    }

    /// When the next retry or reload is due.
    pub(super) fn next_due(&self, now: Instant) -> Option<Instant> {
        earlier(earlier(self.keys.lists().next_due(), self.memory.spilled.next_due()), self.retries.next_due(now))
    }
}

/// Reading new events.
impl Buffer {
    /// The key that an event from the store has in this buffer.
    pub(super) fn key_of(&self, claimed: &Claimed) -> Key {
        Key::of_claimed(claimed, self.config.ordering)
    }

    /// The aggregates that the next read of new events may skip, because their events would only be spilled.
    pub(super) fn unwanted(&self) -> Unwanted {
        if self.config.ordering == Ordering::Aggregate { self.memory.spilled.unwanted() } else { Unwanted::default() }
    }

    /// Buffers the events of a read of new events, and spills those that do not fit.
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
        Intake::new(self.scheduler(now), timer).add_new_events(events, skipped);
    }
}

/// Spilling and reloading.
impl Buffer {
    pub(super) fn spilled_aggregates(&self) -> usize {
        self.memory.spilled.aggregate_count()
    }

    /// Whether so many aggregates have spilled events that no new events may be read.
    pub(super) fn has_too_many_spilled_aggregates(&self) -> bool {
        self.spilled_aggregates() >= MAX_SPILLED_AGGREGATES
    }

    pub(super) fn is_spilled(&self, aggregate: AggregateHash, id: i64) -> bool {
        self.memory.spilled.covers(aggregate, id)
    }

    /// Changes the memory limits, and spills the stuck keys that no longer fit.
    pub(super) fn resize(&mut self, budget: Load, batch_bytes: usize, long_call: Load, now: Instant) {
        self.memory.limits.resize(budget, batch_bytes, long_call);
        self.evictor.enforce_budget(&mut self.keys, &mut self.memory, now);
    }

    /// Spills each key's events beyond the number that a reload would give it, so that a few keys with long backlogs
    /// cannot fill the buffer and block reads.
    pub(super) fn spill_read_ahead(&mut self) {
        self.memory.spill_read_ahead(&mut self.keys);
    }

    /// Spills all buffered events of a key that is `InFlight`, and any that arrive for it until it leaves that state.
    ///
    /// This frees memory while the database holds up the write-back of the event in flight.
    pub(super) fn spill_until_written_back(&mut self, key: Key) {
        self.keys.mark_awaiting_write_back(key);
        self.memory.spill_all(&mut self.keys, key);
    }

    /// Treats an event that reads have missed as spilled, so that it is reloaded.
    pub(super) fn reload_missed(&mut self, aggregate: AggregateHash, id: i64) {
        // The cursor has never returned this event, so it need not be told of a spill.
        self.memory.spilled.add(aggregate, id);
        self.memory.spilled.request_reload(aggregate);
    }

    pub(super) fn wants_reload(&self) -> bool {
        self.memory.spilled.has_requests()
    }

    pub(super) fn max_reload_bytes(&self) -> usize {
        self.memory.limits.max_reload_bytes()
    }

    /// Plans a read of spilled events. Returns `None` if no aggregate needs its spilled events now.
    pub(super) fn begin_reload(&mut self, now: Instant) -> Option<Reload> {
        self.memory.spilled.request_due_reloads(now);

        // A failed head will probably fail again, and finding its successors means scanning all events between them.
        // They are requested again once it has left. A head that is neither spilled nor in memory has been deleted.
        self.memory.spilled.begin_reload(|aggregate, first_spilled| {
            let key = Key::of_aggregate(aggregate);
            let is_ordered = self.config.ordering == Ordering::Aggregate;
            match self.retries.get(key) {
                Some(head) if is_ordered && (head.id() >= first_spilled || self.keys.get(key).is_some()) => head.id(),
                _ => i64::MAX,
            }
        })
    }

    /// Buffers the events that a reload returned, and spills those that do not fit.
    pub(super) fn end_reload(
        &mut self,
        reload: &Reload,
        scanned_through_id: i64,
        events: Vec<Claimed>,
        timer: Option<Arc<BatchTimer>>,
        now: Instant,
    ) {
        Intake::new(self.scheduler(now), timer).add_reloaded_events(reload, events);

        self.memory.end_reload(&self.keys, reload, scanned_through_id);

        // A released event that no reload will bring has been deleted, and must not keep its cause's place.
        let missing = self
            .retries
            .released()
            .filter(|(key, entry)| self.keys.get(*key).is_none() && !self.is_spilled(entry.aggregate, entry.id()));
        for key in missing.map(|(key, _)| key).collect::<Vec<_>>() {
            self.retries.remove(key);
        }
    }

    /// Ends a reload that has failed. All its events stay spilled.
    pub(super) fn abort_reload(&mut self, reload: &Reload) {
        // It has scanned none of its IDs.
        self.memory.end_reload(&self.keys, reload, reload.after);
    }
}

/// Taking events to publish.
impl Buffer {
    pub(super) fn ready_keys(&self) -> usize {
        self.keys.list_len(&State::Ready)
    }

    pub(super) fn has_ready(&self) -> bool {
        self.ready_keys() > 0
    }

    /// Takes a batch from the ready keys, round robin. Both closures are called with a key's head.
    ///
    /// - `wait_reason` returns the state in which the key must wait, if its topic cannot take it now.
    /// - `keeps_order` says whether the publisher can keep several events of that key in order. If not, it adds one.
    pub(super) fn take(
        &mut self,
        limits: BatchLimits,
        now: Instant,
        wait_reason: impl Fn(&Event) -> Option<State>,
        keeps_order: impl Fn(&Event) -> bool,
    ) -> Vec<BoxedEvent> {
        batch::take(&mut self.scheduler(now), limits, wait_reason, keeps_order)
    }

    /// Moves ready keys with a `wait_reason` to the state that waits for their topic, until it finds one without.
    /// Returns that key's head, which stays buffered.
    pub(super) fn skip_to_sendable(
        &mut self,
        now: Instant,
        wait_reason: impl Fn(&Event) -> Option<State>,
    ) -> Option<&Event> {
        let key = self.scheduler(now).pop_sendable(&State::Ready, wait_reason)?;
        self.keys.return_to_front(key, &State::Ready);
        self.keys.head(key)
    }

    /// Takes a group: the next event without a `wait_reason`, and others that `may_join` accepts. `target` names the
    /// topic and the kind of handler that the group is for.
    pub(super) fn take_group(
        &mut self,
        target: Group<'_>,
        limits: BatchLimits,
        now: Instant,
        wait_reason: impl Fn(&Event) -> Option<State>,
        may_join: impl Fn(&Event) -> bool,
    ) -> Vec<BoxedEvent> {
        group::take(&mut self.scheduler(now), target, limits, wait_reason, may_join)
    }
}

/// Returning the events that were taken.
impl Buffer {
    /// Records that an event has left the buffer for good.
    pub(super) fn finish(&mut self, event: &Event) {
        self.retries.record_finished(event);
        self.leave_flight(event.key);
    }

    /// Records that a taken event has failed, and that its failure is being stored.
    pub(super) fn record_failure(&mut self, key: Key) {
        self.retries.record_failure(key);
    }

    /// Returns an event to its key, to be published again. If its bucket is being released, it is dropped instead.
    pub(super) fn put_back(&mut self, mut event: BoxedEvent) {
        event.call.started_at = None;
        self.leave_flight(event.key);

        if self.buckets_to_release.contains(event.bucket) {
            self.forget(event.id());
        } else {
            self.keys.insert_event(event);
        }
    }

    /// Records that the key has one event fewer in flight.
    fn leave_flight(&mut self, key: Key) {
        self.keys.decrement_in_flight(key);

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

/// Keys that wait for their topic.
impl Buffer {
    /// The busy or slow topics for which keys wait, including evicted keys.
    pub(super) fn busy_or_slow_topics(&self) -> BTreeSet<Arc<str>> {
        let lists = self.keys.lists();
        let with_keys_in_memory = lists.busy_topics().chain(lists.slow_topics());
        with_keys_in_memory.chain(self.evictor.slow_topics()).cloned().collect()
    }

    pub(super) fn has_keys_for_busy_topic(&self, topic: &Arc<str>) -> bool {
        self.keys.list_len(&State::TopicBusy(Arc::clone(topic))) > 0
    }

    /// The number of keys in memory that wait for this topic because it is busy or slow, until a request of it ends.
    pub(super) fn keys_waiting_for_request(&self, topic: &Arc<str>) -> usize {
        self.keys.count_busy_or_slow(topic)
    }

    /// Wakes at most one key that waits for this topic because it is busy or slow. Returns the number of woken keys.
    pub(super) fn wake_one(&mut self, topic: &Arc<str>, now: Instant) -> usize {
        self.scheduler(now).wake_one_busy_or_slow(topic)
    }

    /// Wakes all keys that wait for this topic because it is busy. Returns their number.
    pub(super) fn wake_busy(&mut self, topic: &Arc<str>, now: Instant) -> usize {
        self.scheduler(now).wake_all(&State::TopicBusy(Arc::clone(topic)))
    }

    /// Wakes all keys that wait for this topic because it is paused, and reloads the spilled ones.
    pub(super) fn wake_paused(&mut self, topic: &Arc<str>, now: Instant) {
        self.evictor.reload_for_resumed_topic(&mut self.memory, topic, now);
        self.scheduler(now).wake_paused(topic);
    }

    /// Takes an event with which to test whether a paused topic has recovered.
    pub(super) fn take_for_probe(&mut self, topic: &Arc<str>) -> Option<BoxedEvent> {
        let key = self.keys.pop_key(&State::TopicPaused(Arc::clone(topic)))?;
        self.keys.take_head(key)
    }

    /// Takes a further event for the same probe: the next one of the `last` key, or else the head of another.
    pub(super) fn take_more_for_probe(
        &mut self,
        topic: &Arc<str>,
        last: Key,
        may_join: impl Fn(&Event) -> bool,
    ) -> Option<BoxedEvent> {
        let joins = |event: &Event| !self.crash_suspects.contains(event) && may_join(event);
        if self.keys.head(last).is_some_and(joins) {
            return self.keys.take_head(last);
        }

        let paused = State::TopicPaused(Arc::clone(topic));
        let key = self.keys.pop_key(&paused)?;
        if self.keys.head(key).is_some_and(joins) {
            return self.keys.take_head(key);
        }
        self.keys.enter_state(key, paused);
        None
    }
}

/// Suspects, which are published alone so that a broken connection or a crash can be attributed to them.
impl Buffer {
    pub(super) fn has_connection_suspect(&self) -> bool {
        self.keys.list_len(&State::ConnectionSuspect) > 0
    }

    /// Takes the next connection suspect. If `paused_topic` returns its topic, it normally waits for that instead.
    pub(super) fn take_connection_suspect(
        &mut self,
        now: Instant,
        paused_topic: impl Fn(&Event) -> Option<Arc<str>>,
    ) -> Option<BoxedEvent> {
        let key = self.scheduler(now).pop_sendable(&State::ConnectionSuspect, |suspect| {
            let topic = paused_topic(suspect)?;

            // The topic's failure may be why the acknowledgements were lost, so the suspect first waits for the topic.
            // It may then be sent as a probe. If the probe's acknowledgement is lost too, the suspect waits no longer.
            if suspect.suspicion.has_failed_probe() { None } else { Some(State::TopicPaused(topic)) }
        })?;

        self.keys.take_head(key)
    }

    pub(super) fn has_crash_suspect(&self) -> bool {
        self.keys.list_len(&State::CrashSuspect) > 0
    }

    pub(super) fn is_crash_suspect(&self, event: &Event) -> bool {
        self.crash_suspects.contains(event)
    }

    /// Takes the next crash suspect. If `paused_topic` returns its topic, it waits for that instead.
    pub(super) fn take_crash_suspect(
        &mut self,
        now: Instant,
        paused_topic: impl Fn(&Event) -> Option<Arc<str>>,
    ) -> Option<BoxedEvent> {
        let key = self
            .scheduler(now)
            .pop_sendable(&State::CrashSuspect, |head| paused_topic(head).map(State::TopicPaused))?;
        let suspect = self.keys.take_head(key)?;

        // Connection suspects are single events, but after repeated crashes a key's whole backlog may leave this way.
        // The part of it that is not in memory must then be reloaded in time.
        self.memory.reload_if_low(&self.keys, key);
        Some(suspect)
    }

    /// Sets the buckets whose owners keep crashing. The cause may be any of their events, so all are crash suspects.
    pub(super) fn set_suspect_buckets(&mut self, buckets: Buckets, now: Instant) {
        self.crash_suspects.set_buckets(buckets);
        // The keys that are still suspected return to this state.
        self.scheduler(now).wake_all(&State::CrashSuspect);
    }

    /// Stops suspecting events of this type merely for being in a suspect bucket, until another bucket becomes one.
    pub(super) fn exempt_from_suspicion(&mut self, event_type: &str, now: Instant) {
        self.crash_suspects.exempt(event_type);
        self.scheduler(now).wake_all(&State::CrashSuspect);
    }
}

/// Events that leave memory. The store's cursor tracks each event that it has returned, so as not to return it twice.
/// Each read therefore tells the cursor which events were spilled since the last read, and which it need no longer
/// track.
impl Buffer {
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

    /// Sets the buckets being released. Their buffered events are dropped now, and in-flight events when they return.
    pub(super) fn set_buckets_to_release(&mut self, buckets: Buckets) {
        let newly_releasing = buckets.difference(self.buckets_to_release);
        self.buckets_to_release = buckets;

        // Evicted events are discarded when they are reloaded, but must stop being retried now.
        self.retries.remove_in(newly_releasing);

        for (key, aggregate) in self.keys.in_buckets(newly_releasing) {
            for event in self.keys.truncate_events(key, 0) {
                self.forget(event.id());
            }
            self.memory.spilled.remove(aggregate);
            self.needs_update.push(key);
        }
    }

    /// The number of keys in each bucket that have an buffered or in flight.
    pub(super) fn keys_by_bucket(&self) -> [usize; Buckets::COUNT] {
        self.keys.count_by_bucket()
    }

    /// Drops all records of spilled events, so that none is reloaded. Call this when buckets are gained: the cursor
    /// then scans from the start, and returns those events in order, as new ones.
    ///
    /// A reload could overtake that scan. If a bucket was released and regained, its earlier events may have been
    /// discarded, and a reload would continue after them.
    pub(super) fn forget_all_spilled(&mut self) {
        self.memory.spilled.clear();
        self.evictor = Evictor::new(&self.config);

        // The cursor has not been told that these were spilled, so it would not return them again.
        self.forgotten.extend(self.memory.take_newly_spilled());
    }
}

/// Events that wait for a retry. Their stored state is read again, in case an operator has retried or deleted them.
impl Buffer {
    pub(super) fn set_retry_limits(&mut self, limits: RetryLimits) {
        self.retries.limits = limits;
    }

    pub(super) fn share_retry_budget(&mut self, retrying_outboxes: &Arc<()>) {
        self.retries.share_budget(retrying_outboxes);
    }

    /// Whether an event waits whose failure may be this topic's fault.
    pub(super) fn has_failed_events_of(&self, topic: &Arc<str>) -> bool {
        self.retries.has_events_of(topic)
    }

    pub(super) fn waiting_count(&self) -> usize {
        self.retries.len()
    }

    /// Lists the first waiting events after this key, in the order of their keys.
    pub(super) fn waiting_after(&self, key: Option<Key>, max: usize) -> Vec<Waiting> {
        self.retries.after(key).take(max).map(|(key, entry)| Waiting::for_retry(key, entry)).collect()
    }

    /// Lists the first events that wait for each paused topic.
    pub(super) fn waiting_for_topics(&self) -> impl Iterator<Item = Waiting> {
        refresh::waiting_for_topics(&self.keys)
    }

    /// Applies the stored state of a listed event.
    pub(super) fn apply_stored_state(&mut self, waiting: &Waiting, stored: RetryState, now: Instant) -> Refreshed {
        refresh::apply(&mut self.scheduler(now), waiting, stored)
    }
}

#[cfg(test)]
mod tests;
