//! The fetch stage: reads events from the store and adds them to the queue.
//!
//! The pipeline calls [`Fetch::poll`] for the next command, and `on_read` or `on_swept` with its response. All commands
//! use one *lane*, the store's cursor over the outbox, so only one runs at a time. Each does one [`Job`]:
//!
//! - A *forward read* returns new events, including those that committed late, below IDs that were already read.
//! - A *reload* brings back events that the queue has *spilled*, which means dropped from memory for lack of space.
//! - A page of the *full sweep* looks for events that reads have missed. It is only a safeguard.
//! - A *failover check* is a forward read of one event. Like every read, it fails if the database has been restarted or
//!   replaced.
//!
//! The route's events are divided into *buckets*, and the lane reads only those that the lease grants.

mod buckets;
mod recent;
mod refresh;
mod size;
mod space;
mod stall;
mod sweep;
mod turns;

use std::time::Duration;

use outbox_core::{Buckets, Claimed, Lane, ReadBatch, ReadRequest, ReadScope, StoreError, StoreErrorKind, SweepPage};
use tokio::time::Instant;

use self::buckets::LaneBuckets;
use self::recent::RecentEvents;
pub(super) use self::refresh::Refresh;
use self::size::FetchSize;
use self::space::{QueueSpace, Space};
use self::sweep::Sweep;
use self::turns::{DueJobs, Job, Turns};
use super::command::{Command, LeaseGrant, Stop, StoreResult};
use super::context::Context;
use super::event::AggregateHash;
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
    buckets: LaneBuckets,
    turns: Turns,

    /// When the next forward read is due, or `None` to wait for a wakeup.
    next_read: Option<Instant>,
    /// When the latest read of any kind started. A page of the sweep is not a read.
    last_read_started: Instant,
    /// Whether that read is still in flight.
    is_reading: bool,
    size: FetchSize,
    /// Whether the last forward read stopped at one of its limits.
    has_backlog: bool,
    space: QueueSpace,

    sweep: Sweep,
    failover_check: FailoverCheck,
    recent: RecentEvents,
}

impl Fetch {
    pub(super) fn new(cx: &Context<'_>, lane: Box<dyn Lane>, grant: LeaseGrant) -> Self {
        Self {
            lane: Some(lane),
            buckets: LaneBuckets::new(grant),
            turns: Turns::default(),
            next_read: Some(cx.now),
            last_read_started: cx.now,
            is_reading: false,
            size: FetchSize::new(cx.config.batch_size, cx.config.queue_events),
            has_backlog: false,
            space: QueueSpace::default(),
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
        self.buckets.is_up_to_date(grant)
    }

    /// When the read in flight started, if there is one.
    pub(super) fn reading_since(&self) -> Option<Instant> {
        self.is_reading.then_some(self.last_read_started)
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
        self.buckets.record_acquired(buckets);
    }

    /// Returns the next read or sweep command, if one is due. Unless `can_publish`, reads are less frequent.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>, grant: LeaseGrant, can_publish: bool) -> Option<Command> {
        let mut lane = self.lane.take()?;

        let gained = self.buckets.update_lane(&mut *lane, grant);
        if !gained.is_empty() {
            self.on_lane_rewound(cx);
        }

        let job = if grant.buckets.is_empty() { None } else { self.take_next_job(cx, can_publish) };
        let Some(job) = job else {
            self.lane = Some(lane);
            return None;
        };

        Some(self.start(cx, lane, job))
    }

    /// A lane that has gained buckets reads from the start again, and returns the spilled events as new ones.
    fn on_lane_rewound(&mut self, cx: &mut Context<'_>) {
        cx.queue.forget_all_spilled();
        self.recent.clear();
        self.next_read = Some(cx.now);
    }

    /// Decides what the lane does next. The caller must start that job.
    fn take_next_job(&mut self, cx: &mut Context<'_>, can_publish: bool) -> Option<Job> {
        // Any forward read may spill the events of more aggregates, and the queue can track only so many.
        self.space.log_if_too_many_spilled(cx);
        let may_read_forward = !cx.queue.has_too_many_spilled_aggregates();

        let must_check = self.failover_check.try_begin(may_read_forward);
        if must_check {
            self.turns.record_failover_check();
            return Some(Job::FailoverCheck);
        }

        let space = self.space.update(cx, &self.size, can_publish);
        let due = DueJobs {
            forward_read: may_read_forward && space != Space::Full && self.is_forward_due(cx, can_publish),
            reload: space == Space::ForWholeRead && cx.queue.wants_reload(),
            sweep: cx.now >= self.sweep.due(),
        };
        self.turns.next_job(cx, due)
    }

    fn is_forward_due(&self, cx: &Context<'_>, can_publish: bool) -> bool {
        // If ready events are queued and cannot be published, there is no hurry to read more.
        let is_useful = can_publish || !cx.queue.has_ready() || cx.now - self.last_read_started >= OUTAGE_READ_INTERVAL;
        is_useful && self.next_read.is_some_and(|at| at <= cx.now)
    }

    /// Returns the command for a job, which takes the lane with it.
    fn start(&mut self, cx: &mut Context<'_>, lane: Box<dyn Lane>, job: Job) -> Command {
        match job {
            Job::Sweep => Command::Sweep { lane, after_id: self.sweep.begin_page(cx.now) },
            Job::ForwardRead => {
                let request = self.begin_read(cx);
                Command::Read { lane, request, reload: None }
            }
            Job::FailoverCheck => {
                let mut request = self.begin_read(cx);
                // The queue may have no space for more.
                request.max_events = 1;
                Command::Read { lane, request, reload: None }
            }
            Job::Reload(reload) => {
                let mut request = self.begin_read(cx);
                request.scope =
                    ReadScope::Keys { keys: reload.aggregates.clone(), after: reload.after, through: reload.through };
                request.max_events = reload.max_events;
                request.max_bytes = cx.queue.max_reload_bytes();
                Command::Read { lane, request, reload: Some(reload) }
            }
        }
    }

    /// Records that a read starts, and returns its request with the scope and the limits of a forward read.
    ///
    /// Every kind of read also tells the lane which events have left memory since the last one.
    fn begin_read(&mut self, cx: &mut Context<'_>) -> ReadRequest {
        self.last_read_started = cx.now;
        self.is_reading = true;

        let spilled = cx.queue.take_newly_spilled();
        cx.recovery.record_spilled(&spilled);
        Counters::increment(&cx.reporter.counters.spilled, spilled.len());

        ReadRequest {
            scope: ReadScope::Forward,
            max_events: cx.quota.event_limit(self.size.events()),
            max_bytes: cx.quota.byte_limit(cx.config.max_batch_bytes),
            // Events that were deleted, or whose bucket was released.
            forget: cx.queue.take_forgotten(),
            // Events that only a reload is to return.
            dropped: spilled,
            // Aggregates that the read may pass over, because their events would only be spilled.
            unwanted: cx.queue.unwanted(),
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
        self.is_reading = false;
        Counters::increment(&cx.reporter.counters.reads, 1);

        let store_call = if reload.is_some() { StoreCall::Reload } else { StoreCall::Read };
        let batch = match result {
            Ok(batch) => batch,
            Err(error) => {
                if let Some(reload) = reload {
                    cx.queue.abort_reload(&reload);
                }
                return on_store_error(cx, store_call, &error);
            }
        };

        cx.clear_error_and_backoff(store_call);
        self.failover_check.record_successful_read();
        report_read(cx, &batch);

        match reload {
            Some(reload) => self.on_reloaded(cx, grant, &reload, batch),
            None => self.on_forward_read(cx, grant, batch),
        }
        Ok(())
    }

    fn on_reloaded(&self, cx: &mut Context<'_>, grant: LeaseGrant, reload: &Reload, mut batch: ReadBatch) {
        self.discard_released(cx, grant, &mut batch.events);

        let timer = BatchTimer::begin(&cx.reporter.counters, cx.now);
        cx.queue.end_reload(reload, batch.covered_through, batch.events, Some(timer), cx.now);
    }

    /// Queues new events, and schedules the next forward read.
    fn on_forward_read(&mut self, cx: &mut Context<'_>, grant: LeaseGrant, mut batch: ReadBatch) {
        let found = batch.events.len();
        let has_reached_end = batch.complete;

        if cx.config.ordering == Ordering::Aggregate {
            self.recent.report_out_of_order(cx, &batch.events, batch.late);
            self.recent.record(&batch.events);
        }
        self.discard_released(cx, grant, &mut batch.events);

        // After a takeover from a crashed relay, crash recovery tracks the events that the relay left behind. It needs
        // the key under which each is queued.
        let with_keys = batch.events.iter().map(|event| (event, cx.queue.key_of(event)));
        let has_read_all = has_reached_end && self.is_lane_up_to_date(grant);
        cx.recovery.record_read(with_keys, has_read_all);

        let queued_before = cx.queue.active().events;
        let timer = BatchTimer::begin(&cx.reporter.counters, cx.now);
        cx.queue.add_new_events(batch.events, &batch.passed_over, Some(timer), cx.now);
        self.space.record_forward_read(cx, queued_before);

        // No reload is needed any more, so clear the error of any that failed earlier.
        if cx.queue.spilled_aggregates() == 0 {
            cx.reporter.clear_store_error(StoreCall::Reload);
        }

        self.size.record(found, has_reached_end);
        self.has_backlog = !has_reached_end;
        self.next_read = if has_reached_end { self.next_read_once_caught_up(found, cx.now) } else { Some(cx.now) };
    }

    /// When to read again after a read that found this many events and reached the end, or `None` to wait for a wakeup.
    fn next_read_once_caught_up(&self, found: usize, now: Instant) -> Option<Instant> {
        if found == 0 {
            return None;
        }

        let took = now - self.last_read_started;
        Some(now + (2 * took).clamp(MIN_LINGER, MAX_LINGER))
    }

    /// Discards the events of buckets that were released during the read, even if they have been acquired again. Their
    /// next owner, which may be this relay, scans them from the start.
    fn discard_released(&self, cx: &mut Context<'_>, grant: LeaseGrant, events: &mut Vec<Claimed>) {
        let not_held = self.buckets.not_held_throughout(grant);
        for event in events.extract_if(.., |event| not_held.contains(event.bucket)) {
            cx.queue.forget(event.envelope.id);
        }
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
                schedule_reload_if_missed(cx, id, aggregate);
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

impl FailoverCheck {
    /// Begins the check if it is due, and returns whether the caller must now send it.
    fn try_begin(&mut self, may_read_forward: bool) -> bool {
        if *self != Self::Due {
            return false;
        }

        // The check is a forward read. While those are stopped, it would wait until spilled events have been published.
        // But publishing waits for the check. To avoid that deadlock, the check is skipped.
        if !may_read_forward {
            *self = Self::NotNeeded;
            return false;
        }

        *self = Self::Sent;
        true
    }

    /// Ends a check that was sent. A read that began before the check was due proves nothing.
    fn record_successful_read(&mut self) {
        if *self == Self::Sent {
            *self = Self::NotNeeded;
        }
    }
}

/// Logs a read, and counts its *late* events: those that committed after the lane had passed their IDs, and that it
/// found by looking back.
fn report_read(cx: &Context<'_>, batch: &ReadBatch) {
    Counters::increment(&cx.reporter.counters.late_look_back, batch.late);
    tracing::debug!(
        route = cx.config.name,
        events = batch.events.len(),
        late = batch.late,
        complete = batch.complete,
        "read"
    );
}

/// Handles an event that the sweep has found, and that is not in memory. Unless it is spilled, reads have missed it.
fn schedule_reload_if_missed(cx: &mut Context<'_>, id: i64, aggregate: AggregateHash) {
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
