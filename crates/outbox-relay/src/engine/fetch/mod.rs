//! The fetch stage: reads events from the store and adds them to the queue.
//!
//! The pipeline calls [`Fetch::poll`] for the next command, and `on_read` or `on_swept` with its response. All commands
//! use one *lane*, the store's cursor over the outbox, so only one runs at a time. There are three kinds:
//!
//! - A *forward read* returns new events, including those that committed late, below IDs that were already read.
//! - A *reload* brings back events that the queue has *spilled*, which means dropped from memory for lack of space.
//! - A page of the *full sweep* looks for events that reads have missed. It is only a safeguard.
//!
//! The route's events are divided into *buckets*, and the lane reads only those that the lease grants. Every read also
//! detects whether the database has been restarted or replaced.

mod recent;
mod refresh;
mod size;
mod space;
mod stall;
mod sweep;

use std::time::Duration;

use outbox_core::{Buckets, Claimed, Lane, ReadBatch, ReadRequest, ReadScope, StoreError, StoreErrorKind, SweepPage};
use tokio::time::Instant;

use self::recent::RecentEvents;
pub(super) use self::refresh::Refresh;
use self::size::FetchSize;
use self::space::{QueueSpace, Space};
use self::sweep::Sweep;
use super::command::{Command, LeaseGrant, Stop, StoreResult};
use super::context::Context;
use super::queue::Reload;
use crate::Ordering;
use crate::telemetry::{BatchTimer, Counters, LogKind, StoreCall};

/// After a read that found events, the next read waits twice that read's duration, within these bounds. Events that
/// arrive one by one are then read in batches, and a slow database gets fewer reads.
const MIN_LINGER: Duration = Duration::from_millis(2);
const MAX_LINGER: Duration = Duration::from_secs(1);

/// The interval between reads while nothing can be published. Reads must continue, because they detect a database
/// failover or restore, which invalidates the queued events.
const OUTAGE_READ_INTERVAL: Duration = Duration::from_secs(2);

/// Decides what the lane reads next, and queues the events that it returns.
#[derive(Debug)]
pub(super) struct Fetch {
    /// `None` while a read or sweep is in flight.
    lane: Option<Box<dyn Lane>>,
    /// The buckets that the lane reads.
    lane_buckets: Buckets,
    /// The `LeaseGrant::epoch` at which those were last updated. It changes whenever a bucket is gained or released.
    epoch: u64,
    /// The buckets acquired since then.
    gained: Buckets,

    /// When the next forward read is due, or `None` to wait for a wakeup.
    next_read: Option<Instant>,
    last_read_started: Instant,
    /// When the read in flight started, if there is one. A page of the sweep does not count.
    reading_since: Option<Instant>,
    size: FetchSize,
    /// Whether the last forward read stopped at one of its limits.
    has_backlog: bool,
    space: QueueSpace,

    /// Whether the sweep or a read goes next, if both are due.
    turn: Turn,
    /// Which kind of read goes next, if both are due.
    read_turn: ReadTurn,
    sweep: Sweep,

    failover_check: FailoverCheck,
    recent: RecentEvents,
}

impl Fetch {
    pub(super) fn new(cx: &Context<'_>, lane: Box<dyn Lane>, grant: LeaseGrant) -> Self {
        Self {
            lane: Some(lane),
            lane_buckets: grant.buckets,
            epoch: grant.epoch,
            gained: Buckets::NONE,
            next_read: Some(cx.now),
            last_read_started: cx.now,
            reading_since: None,
            size: FetchSize::new(cx.config.batch_size, cx.config.queue_events),
            has_backlog: false,
            space: QueueSpace::default(),
            turn: Turn::Sweep,
            read_turn: ReadTurn::Reload,
            sweep: Sweep::new(cx.config.full_sweep_interval, cx.now),
            failover_check: FailoverCheck::NotNeeded,
            recent: RecentEvents::default(),
        }
    }

    pub(super) fn deadlines(&self) -> [Option<Instant>; 3] {
        [self.next_read, self.space.deadline(), Some(self.sweep.due())]
    }

    /// Whether the next forward read waits for a wakeup.
    pub(super) fn is_asleep(&self) -> bool {
        self.next_read.is_none()
    }

    /// Whether the lane's buckets have been updated since a bucket was last gained or released.
    pub(super) fn is_lane_up_to_date(&self, grant: LeaseGrant) -> bool {
        self.epoch == grant.epoch
    }

    pub(super) fn reading_since(&self) -> Option<Instant> {
        self.reading_since
    }

    pub(super) fn has_backlog(&self) -> bool {
        self.has_backlog
    }

    pub(super) fn sleep(&mut self) {
        self.next_read = None;
    }

    pub(super) fn wake(&mut self, now: Instant) {
        self.next_read.get_or_insert(now);
    }

    /// Asks for a read that shows whether the database has failed over. If it has, the queued events may be obsolete.
    pub(super) const fn request_failover_check(&mut self) {
        self.failover_check = FailoverCheck::Due;
    }

    /// Whether that read has yet to succeed. The pipeline publishes nothing meanwhile.
    pub(super) fn awaits_failover_check(&self) -> bool {
        self.failover_check != FailoverCheck::NotNeeded
    }

    /// Records newly acquired buckets. The lane may be busy, so the next poll passes them on.
    pub(super) fn record_gained(&mut self, buckets: Buckets) {
        self.gained = self.gained.union(buckets);
    }

    /// Returns the next read or sweep command, if one is due. Unless `can_publish`, reads are less frequent.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>, grant: LeaseGrant, can_publish: bool) -> Option<Command> {
        let mut lane = self.lane.take()?;
        self.update_buckets(cx, &mut *lane, grant);

        let call = if grant.buckets.is_empty() { None } else { self.choose_call(cx, can_publish) };
        let Some(call) = call else {
            self.lane = Some(lane);
            return None;
        };

        Some(self.start(cx, lane, call))
    }

    /// Points the lane at the granted buckets. If some are new, it reads from the start again.
    fn update_buckets(&mut self, cx: &mut Context<'_>, lane: &mut dyn Lane, grant: LeaseGrant) {
        let released_again = self.gained.difference(grant.buckets);
        let gained = self.gained.difference(released_again);
        if !gained.is_empty() {
            cx.queue.forget_all_spilled();
            self.recent.clear();
            self.next_read = Some(cx.now);
        }

        if !gained.is_empty() || grant.buckets != self.lane_buckets {
            lane.turn_to(grant.buckets, gained);
        }

        self.gained = Buckets::NONE;
        self.lane_buckets = grant.buckets;
        self.epoch = grant.epoch;
    }

    /// Decides what the lane does next.
    fn choose_call(&mut self, cx: &mut Context<'_>, can_publish: bool) -> Option<Call> {
        // Any forward read may spill the events of more aggregates, and the queue can track only so many.
        self.space.log_if_too_many_spilled(cx);
        let may_read_forward = !cx.queue.has_too_many_spilled_aggregates();

        if self.failover_check == FailoverCheck::Due {
            if may_read_forward {
                self.failover_check = FailoverCheck::Sent;
                self.turn = Turn::Sweep;
                return Some(Call::FailoverCheck);
            }
            // The check is a forward read, so it would wait until spilled events have been published. But publishing
            // waits for the check. To avoid that deadlock, the check is skipped.
            self.failover_check = FailoverCheck::NotNeeded;
        }

        let space = self.space.update(cx, &self.size, can_publish);
        let due = DueReads {
            forward: may_read_forward && space != Space::None && self.is_forward_due(cx, can_publish),
            reload: space == Space::ForWholeRead && cx.queue.wants_reload(),
        };
        self.take_turn(cx, due)
    }

    fn is_forward_due(&self, cx: &Context<'_>, can_publish: bool) -> bool {
        // If ready events are queued and cannot be published, there is no hurry to read more.
        let is_useful = can_publish || !cx.queue.has_ready() || cx.now - self.last_read_started >= OUTAGE_READ_INTERVAL;
        is_useful && self.next_read.is_some_and(|at| at <= cx.now)
    }

    /// Chooses among the calls that are due. Reloads alternate with forward reads, and pages of the full sweep
    /// alternate with both, so that none starves.
    fn take_turn(&mut self, cx: &mut Context<'_>, due: DueReads) -> Option<Call> {
        let read_goes_first = self.turn == Turn::Read && (due.forward || due.reload);
        if cx.now >= self.sweep.due() && !read_goes_first {
            self.turn = Turn::Read;
            return Some(Call::Sweep);
        }
        self.turn = Turn::Sweep;

        let forward_goes_first = self.read_turn == ReadTurn::Forward && due.forward;
        if due.reload
            && !forward_goes_first
            && let Some(reload) = cx.queue.begin_reload(cx.now)
        {
            self.read_turn = ReadTurn::Forward;
            return Some(Call::Reload(reload));
        }

        if due.forward {
            self.read_turn = ReadTurn::Reload;
            return Some(Call::Forward);
        }
        None
    }

    /// Returns the command for a call, which takes the lane with it.
    fn start(&mut self, cx: &mut Context<'_>, lane: Box<dyn Lane>, call: Call) -> Command {
        match call {
            Call::Sweep => Command::Sweep { lane, after_id: self.sweep.begin_page(cx.now) },
            Call::Forward => Command::Read { lane, request: self.begin_read(cx), reload: None },
            Call::FailoverCheck => {
                // Read one event, because the queue may have no space for more.
                let request = ReadRequest { max_events: 1, ..self.begin_read(cx) };
                Command::Read { lane, request, reload: None }
            }
            Call::Reload(reload) => {
                let request = ReadRequest {
                    scope: ReadScope::Keys {
                        keys: reload.aggregates.clone(),
                        after: reload.after,
                        through: reload.through,
                    },
                    max_events: reload.max_events,
                    max_bytes: cx.queue.max_reload_bytes(),
                    ..self.begin_read(cx)
                };
                Command::Read { lane, request, reload: Some(reload) }
            }
        }
    }

    /// Records that a read starts, and returns its request with the scope and the limits of a forward read.
    ///
    /// Every kind of read also tells the lane which events have left memory since the last one.
    fn begin_read(&mut self, cx: &mut Context<'_>) -> ReadRequest {
        self.last_read_started = cx.now;
        self.reading_since = Some(cx.now);

        let gone_for_good = cx.queue.take_forgotten();
        let spilled = cx.queue.take_spilled();
        cx.recovery.record_spilled(&spilled);
        Counters::increment(&cx.reporter.counters.spilled, spilled.len());

        ReadRequest {
            scope: ReadScope::Forward,
            max_events: cx.quota.event_limit(self.size.events()),
            max_bytes: cx.quota.byte_limit(cx.config.max_batch_bytes),
            forget: gone_for_good,
            dropped: spilled,
            unwanted: cx.queue.skippable(),
        }
    }

    /// Handles the result of a reload or a forward read.
    pub(super) fn on_read(
        &mut self,
        cx: &mut Context<'_>,
        grant: LeaseGrant,
        lane: Box<dyn Lane>,
        reload: Option<Reload>,
        result: StoreResult<ReadBatch>,
    ) -> Result<(), Stop> {
        self.lane = Some(lane);
        self.reading_since = None;
        Counters::increment(&cx.reporter.counters.reads, 1);

        let call = if reload.is_some() { StoreCall::Reload } else { StoreCall::Read };
        let mut batch = match result {
            Ok(batch) => batch,
            Err(error) => {
                if let Some(reload) = reload {
                    cx.queue.abort_reload(&reload);
                }
                return on_store_error(cx, call, &error);
            }
        };

        cx.clear_error_and_backoff(call);
        if self.failover_check == FailoverCheck::Sent {
            self.failover_check = FailoverCheck::NotNeeded;
        }

        // `late` is the number of events that committed after the lane had passed their IDs.
        Counters::increment(&cx.reporter.counters.late_look_back, batch.late);
        tracing::debug!(
            route = cx.config.name,
            events = batch.events.len(),
            late = batch.late,
            complete = batch.complete,
            "read"
        );

        match reload {
            Some(reload) => {
                self.discard_released(cx, grant, &mut batch.events);
                let timer = BatchTimer::begin(&cx.reporter.counters, cx.now);
                cx.queue.end_reload(&reload, batch.covered_through, batch.events, Some(timer), cx.now);
            }
            None => self.on_forward_read(cx, grant, batch),
        }
        Ok(())
    }

    /// Queues new events, and schedules the next forward read.
    fn on_forward_read(&mut self, cx: &mut Context<'_>, grant: LeaseGrant, batch: ReadBatch) {
        let ReadBatch { mut events, complete: has_reached_end, late: late_count, passed_over: skipped, .. } = batch;
        let found = events.len();
        self.track_commit_order(cx, &events, late_count);
        self.discard_released(cx, grant, &mut events);

        // After a takeover from a crashed relay, crash recovery tracks the events that the relay left behind.
        let with_keys = events.iter().map(|event| (event, cx.queue.key_of(event)));
        let has_read_all = has_reached_end && self.is_lane_up_to_date(grant);
        cx.recovery.record_read(with_keys, has_read_all);

        let queued_before = cx.queue.active().events;
        let timer = BatchTimer::begin(&cx.reporter.counters, cx.now);
        cx.queue.add_new_events(events, &skipped, Some(timer), cx.now);
        self.space.record_forward_read(cx, queued_before);

        // No reload is needed any more, so clear the error of any that failed earlier.
        if cx.queue.spilled_aggregates() == 0 {
            cx.reporter.clear_store_error(StoreCall::Reload);
        }

        self.size.record(found, has_reached_end);
        self.has_backlog = !has_reached_end;
        self.next_read = self.next_read_after(found, cx.now);
    }

    /// When to read again after a forward read that found this many events, or `None` to wait for a wakeup.
    fn next_read_after(&self, found: usize, now: Instant) -> Option<Instant> {
        if self.has_backlog {
            return Some(now);
        }
        if found == 0 {
            return None;
        }

        let took = now - self.last_read_started;
        Some(now + (2 * took).clamp(MIN_LINGER, MAX_LINGER))
    }

    /// Discards the events of buckets that were released during the read. Their next owner, even if it is this relay,
    /// scans them again from the start.
    fn discard_released(&self, cx: &mut Context<'_>, grant: LeaseGrant, events: &mut Vec<Claimed>) {
        // A bucket in `gained` was acquired during the read, so its events here stem from an earlier ownership.
        let released = Buckets::ALL.difference(grant.buckets).union(self.gained);
        for event in events.extract_if(.., |event| released.contains(event.bucket)) {
            cx.queue.forget(event.envelope.id);
        }
    }

    /// Reports events that committed after a later event of their aggregate, and remembers this read's events for the
    /// next such check.
    ///
    /// Only events that committed after the lane had passed their IDs can be out of order. A read is sorted by ID, so
    /// those are its first `late_count`.
    fn track_commit_order(&mut self, cx: &mut Context<'_>, events: &[Claimed], late_count: usize) {
        if cx.config.ordering != Ordering::Aggregate {
            return;
        }

        for event in events.iter().take(late_count) {
            // When a long transaction ends, the lane scans earlier IDs again, and can return a spilled event a second
            // time. That event is not out of order.
            let aggregate = event.key;
            if self.recent.has_successor_of(event) && !cx.queue.is_spilled(aggregate, event.envelope.id) {
                cx.reporter.report_commit_out_of_order(&event.envelope, cx.now);
            }
        }
        self.recent.record(events);
    }

    /// Handles a page of the full sweep.
    pub(super) fn on_swept(
        &mut self,
        cx: &mut Context<'_>,
        grant: LeaseGrant,
        lane: Box<dyn Lane>,
        result: StoreResult<SweepPage>,
    ) -> Result<(), Stop> {
        self.lane = Some(lane);

        let page = match result {
            Ok(page) => page,
            Err(error) => {
                self.sweep.record_failure(cx.now);
                return on_store_error(cx, StoreCall::Sweep, &error);
            }
        };
        cx.clear_error_and_backoff(StoreCall::Sweep);

        // While buckets are gained or released, the lane forgets events that it did return, so the sweep would wrongly
        // report them as missed.
        let is_reliable = self.is_lane_up_to_date(grant) && !grant.is_releasing;
        if is_reliable {
            for (id, aggregate) in page.unknown {
                read_if_missed(cx, id, aggregate);
            }
        }

        self.sweep.end_page(page.next, cx.now);
        Ok(())
    }
}

/// The progress of a read that shows whether the queued events come from a server that has been replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FailoverCheck {
    NotNeeded,
    Due,
    /// The read has been sent. If it fails, the pipeline asks for another.
    Sent,
}

/// What the lane can be asked to do.
#[derive(Debug)]
enum Call {
    Forward,
    /// A minimal forward read, which only shows whether the database has failed over.
    FailoverCheck,
    Reload(Reload),
    Sweep,
}

/// The kinds of read that could start now.
#[derive(Debug, Clone, Copy)]
struct DueReads {
    forward: bool,
    reload: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Turn {
    Sweep,
    Read,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReadTurn {
    Reload,
    Forward,
}

/// Schedules a read of an event that the sweep found and reports it, unless the event was only spilled.
fn read_if_missed(cx: &mut Context<'_>, id: i64, aggregate: u64) {
    if cx.queue.is_spilled(aggregate, id) {
        return;
    }
    cx.queue.reload_missed(aggregate, id);

    Counters::increment(&cx.reporter.counters.late_full_sweep, 1);
    if cx.reporter.take_log_permit(LogKind::Sweep, cx.now) {
        tracing::error!(route = cx.config.name, id, "only the full sweep found this event; please report this bug");
    }
}

/// Handles a failed read or sweep. Only a restart of the database stops the pipeline.
fn on_store_error(cx: &mut Context<'_>, call: StoreCall, reason: &StoreError) -> Result<(), Stop> {
    if reason.kind() == StoreErrorKind::Restarted {
        return Err(cx.stop_for_restart(reason));
    }

    cx.report_and_back_off(call, reason);
    Ok(())
}
