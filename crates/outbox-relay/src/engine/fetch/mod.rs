//! The fetch stage: reads events from the store and adds them to the buffer.
//!
//! The pipeline calls [`Fetch::poll`] for the next command, and `on_read` or `on_swept` with its response. All commands
//! use the route's one lane, so only one runs at a time. Each does one [`Job`]:
//!
//! - A forward read returns new events.
//! - A reload brings back events that the buffer has spilled.
//! - A forward read of one event checks for a failover. It fails if the database has been restarted or replaced.
//! - A page of the *sweep* looks for events that reads have missed. It is only a safeguard.
//!
//! The `grant` says which buckets this relay may read now.

mod buckets;
mod failover;
mod lane;
mod refresh;
mod request;
mod schedule;
mod size;
mod space;
mod stall;
mod sweep;
mod turns;

use std::ops::ControlFlow::{self, Break, Continue};

use outbox_core::{Buckets, Claimed, Lane, ReadBatch, StoreError, StoreErrorKind, SweepPage};
use tokio::time::Instant;

use self::buckets::LaneBuckets;
use self::failover::FailoverCheck;
use self::lane::LaneSlot;
pub(super) use self::refresh::Refresh;
use self::schedule::ReadSchedule;
use self::space::BufferSpace;
use self::sweep::Sweep;
use self::turns::{DueJobs, Job, Turns};
use super::buffer::Reload;
use super::command::{Command, LeaseGrant, ReadKind, Stop, StoreResult};
use super::context::Context;
use crate::telemetry::{BatchTimer, LiveCounters, StoreCall};

/// Decides what the lane reads next, and buffers the events that it returns.
#[derive(Debug)]
pub(super) struct Fetch {
    /// The lane, or else what it is busy with.
    lane_slot: LaneSlot,
    /// The buckets that the lane has been told to read.
    lane_buckets: LaneBuckets,

    /// When the next forward read is due, and for how many events.
    schedule: ReadSchedule,
    sweep: Sweep,
    failover_check: FailoverCheck,
    /// Decides whether the events of another read would fit into the buffer.
    buffer_space: BufferSpace,
    /// Chooses among the jobs that are due, so that none starves.
    turns: Turns,
}

impl Fetch {
    pub(super) fn new(cx: &Context<'_>, lane: Box<dyn Lane>, grant: LeaseGrant) -> Self {
        Self {
            lane_slot: LaneSlot::new(lane, cx.now),
            lane_buckets: LaneBuckets::new(grant),
            schedule: ReadSchedule::new(cx),
            sweep: Sweep::new(cx.config.full_sweep_interval, cx.now),
            failover_check: FailoverCheck::NotNeeded,
            buffer_space: BufferSpace::default(),
            turns: Turns::default(),
        }
    }

    /// The times at which to poll again: for the next forward read, to make space in the buffer, and for the sweep.
    pub(super) fn deadlines(&self) -> [Option<Instant>; 3] {
        [self.schedule.next_read(), self.buffer_space.deadline(), Some(self.sweep.due())]
    }

    /// Whether the next forward read waits for [`wake`](Self::wake).
    pub(super) fn is_asleep(&self) -> bool {
        self.schedule.next_read().is_none()
    }

    /// Whether no read is in flight, and none is needed until more events are committed.
    pub(super) fn has_read_everything(&self, grant: LeaseGrant) -> bool {
        if self.reading_since().is_some() {
            return false;
        }

        let has_caught_up = self.is_asleep() && self.lane_buckets.is_up_to_date(grant);
        has_caught_up || grant.buckets.is_empty()
    }

    /// When the read in flight started, if there is one.
    pub(super) fn reading_since(&self) -> Option<Instant> {
        self.lane_slot.reading_since()
    }

    pub(super) fn has_backlog(&self) -> bool {
        self.schedule.has_backlog()
    }

    pub(super) fn sleep(&mut self) {
        self.schedule.sleep();
    }

    pub(super) fn wake(&mut self, now: Instant) {
        self.schedule.wake(now);
    }

    /// Asks for a read that shows whether the database has failed over. If it has, the buffered events may be obsolete.
    pub(super) const fn request_failover_check(&mut self) {
        self.failover_check = FailoverCheck::Due;
    }

    /// Whether that read has yet to succeed. The pipeline publishes nothing meanwhile.
    pub(super) fn awaits_failover_check(&self) -> bool {
        self.failover_check != FailoverCheck::NotNeeded
    }

    /// Records newly acquired buckets. The lane starts to read them once a poll finds it idle.
    pub(super) fn record_acquired(&mut self, buckets: Buckets) {
        self.lane_buckets.record_acquired(buckets);
    }

    /// Returns the next read or sweep command, if one is due. `can_publish` is false while the buffer cannot drain,
    /// such as during an outage of the destination.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>, grant: LeaseGrant, can_publish: bool) -> Option<Command> {
        let lane = self.lane_slot.idle_lane_mut()?;

        // A lane that acquires buckets is rewound: it reads the outbox from the start again.
        let was_rewound = self.lane_buckets.update_lane(lane, grant);
        if was_rewound {
            self.on_lane_rewound(cx);
        }
        if grant.buckets.is_empty() {
            return None;
        }

        self.buffer_space.log_if_too_many_spilled(cx);
        let job = self.begin_next_job(cx, can_publish)?;
        Some(self.lend_lane(cx, job))
    }

    /// A rewound lane returns the spilled events as new ones, so they need no reload.
    fn on_lane_rewound(&mut self, cx: &mut Context<'_>) {
        cx.buffer.forget_all_spilled();
        self.schedule.read_at(cx.now);
    }

    /// Chooses the lane's next job, and records that it has had its turn.
    fn begin_next_job(&mut self, cx: &mut Context<'_>, can_publish: bool) -> Option<Job> {
        // Any forward read may spill the events of more aggregates, and the buffer can track only so many.
        let may_read_forward = !cx.buffer.has_too_many_spilled_aggregates();
        if !may_read_forward {
            // Skip the failover check, which is a forward read, and let publishing go on unchecked. Otherwise each
            // would wait for the other, because only publishing reduces the number of spilled aggregates.
            self.failover_check.cancel_if_due();
        }

        if self.failover_check.try_begin() {
            self.turns.record_failover_check();
            return Some(Job::Read(ReadKind::FailoverCheck));
        }

        // A full buffer must not block reads for long, unless nothing can be published anyway.
        let read_size = self.schedule.size();
        self.buffer_space.spill_if_stalled(cx, read_size, can_publish);
        let space = self.buffer_space.space_for(cx, read_size);

        // Forward reads are due less often while nothing can be published.
        let is_forward_due = self.schedule.is_due(cx, can_publish, self.lane_slot.since_last_read_started(cx.now));
        let due = DueJobs {
            forward_read: is_forward_due && may_read_forward && space.allows_forward_read(),
            reload: cx.buffer.wants_reload() && space.allows_reload(),
            sweep: cx.now >= self.sweep.due(),
        };
        self.turns.next_job(cx, due)
    }

    /// Returns the command for a job. It takes the lane with it, and its response brings the lane back.
    fn lend_lane(&mut self, cx: &mut Context<'_>, job: Job) -> Command {
        let lane = self.lane_slot.lend(&job, cx.now);

        match job {
            Job::Read(kind) => {
                let request = match &kind {
                    ReadKind::Forward => request::forward_read(cx, self.schedule.size().events()),
                    // The read only has to succeed, and the buffer may have no space for more than one event.
                    ReadKind::FailoverCheck => request::forward_read(cx, 1),
                    ReadKind::Reload(reload) => request::reload(cx, reload),
                };
                Command::Read { lane, request, kind }
            }
            Job::Sweep => Command::Sweep { lane, after_id: self.sweep.begin_page(cx.now) },
        }
    }

    /// Handles the result of a forward read, a failover check or a reload.
    pub(super) fn on_read(
        &mut self,
        cx: &mut Context<'_>,
        grant: LeaseGrant,
        lane: Box<dyn Lane>,
        kind: ReadKind,
        result: StoreResult<ReadBatch>,
    ) -> ControlFlow<Stop> {
        self.lane_slot.put_back(lane);
        LiveCounters::increment(&cx.reporter.counters.reads, 1);

        match (kind, result) {
            (ReadKind::Forward, Ok(batch)) => self.on_forward_read(cx, grant, batch),
            (ReadKind::FailoverCheck, Ok(batch)) => {
                self.failover_check.record_success();
                self.on_forward_read(cx, grant, batch);
            }
            (ReadKind::Reload(reload), Ok(batch)) => self.on_reloaded(cx, grant, &reload, batch),

            (ReadKind::Forward | ReadKind::FailoverCheck, Err(error)) => {
                return on_store_error(cx, StoreCall::Read, &error);
            }
            (ReadKind::Reload(reload), Err(error)) => {
                cx.buffer.abort_reload(&reload);
                return on_store_error(cx, StoreCall::Reload, &error);
            }
        }
        Continue(())
    }

    fn on_reloaded(&self, cx: &mut Context<'_>, grant: LeaseGrant, reload: &Reload, mut batch: ReadBatch) {
        cx.clear_error_and_backoff(StoreCall::Reload);
        report_read(cx, &batch);

        self.discard_released(cx, grant, &mut batch.events);

        let delivery_timer = Some(BatchTimer::begin(&cx.reporter.counters, cx.now));
        cx.buffer.end_reload(reload, batch.covered_through, batch.events, delivery_timer, cx.now);
    }

    fn on_forward_read(&mut self, cx: &mut Context<'_>, grant: LeaseGrant, mut batch: ReadBatch) {
        cx.clear_error_and_backoff(StoreCall::Read);
        report_read(cx, &batch);

        // Do this before discarding any event, because it counts the events that the store has returned.
        self.schedule.record_read(&batch, self.lane_slot.since_last_read_started(cx.now), cx.now);

        self.discard_released(cx, grant, &mut batch.events);
        self.inform_crash_recovery(cx, grant, &batch);
        self.buffer_new_events(cx, batch);
    }

    /// Discards the events of buckets that were released during the read, even if they have been acquired again. Their
    /// next owner, which may be this relay, scans them from the start.
    fn discard_released(&self, cx: &mut Context<'_>, grant: LeaseGrant, events: &mut Vec<Claimed>) {
        let not_held = self.lane_buckets.not_held_throughout(grant);
        for event in events.extract_if(.., |event| not_held.contains(event.bucket)) {
            cx.buffer.forget(event.envelope.id);
        }
    }

    /// Shows a forward read to crash recovery, which tracks the events that a crashed owner of the buckets left behind.
    fn inform_crash_recovery(&self, cx: &mut Context<'_>, grant: LeaseGrant, batch: &ReadBatch) {
        // Even a read that reached the end of the outbox has not covered the buckets acquired while it ran.
        let has_read_all_buckets = batch.complete && self.lane_buckets.is_up_to_date(grant);

        let events_with_ordering_keys = batch.events.iter().map(|event| (event, cx.buffer.key_of(event)));
        cx.recovery.record_read(events_with_ordering_keys, has_read_all_buckets);
    }

    fn buffer_new_events(&mut self, cx: &mut Context<'_>, batch: ReadBatch) {
        let delivery_timer = Some(BatchTimer::begin(&cx.reporter.counters, cx.now));

        // The lane has `passed_over` the aggregates whose events would only be spilled, so the buffer must reload
        // those. If it gains few `active` events, which are those that can be published soon, most of the read was
        // spilled.
        let active_before = cx.buffer.active().events;
        cx.buffer.add_new_events(batch.events, &batch.passed_over, delivery_timer, cx.now);
        let active_after = cx.buffer.active().events;
        self.buffer_space.record_forward_read(cx, active_before, active_after);

        // If no reload is needed any more, clear the error of any that failed earlier.
        if cx.buffer.spilled_aggregates() == 0 {
            cx.reporter.clear_store_error(StoreCall::Reload);
        }
    }

    /// Handles a page of the sweep.
    pub(super) fn on_swept(
        &mut self,
        cx: &mut Context<'_>,
        grant: LeaseGrant,
        lane: Box<dyn Lane>,
        result: StoreResult<SweepPage>,
    ) -> ControlFlow<Stop> {
        self.lane_slot.put_back(lane);

        let page = match result {
            Ok(page) => page,
            Err(error) => {
                self.sweep.record_failure(cx.now);
                return on_store_error(cx, StoreCall::Sweep, &error);
            }
        };
        cx.clear_error_and_backoff(StoreCall::Sweep);

        // The lane remembers the events that it has returned, and lists as `unknown` any other that it has passed. But
        // it forgets some while buckets are acquired or released, which would then wrongly count as missed.
        let is_reliable = self.lane_buckets.is_up_to_date(grant) && !grant.is_releasing;
        let mut has_missed_events = false;
        if is_reliable {
            for &(id, aggregate) in &page.unknown {
                has_missed_events |= sweep::reload_if_missed(cx, id, aggregate);
            }
        }

        self.sweep.end_page(&page, has_missed_events, cx.now);
        Continue(())
    }
}

/// Logs a read, and counts the events that committed after the lane had passed their IDs, and that it
/// found by looking back.
fn report_read(cx: &Context<'_>, batch: &ReadBatch) {
    LiveCounters::increment(&cx.reporter.counters.late_look_back, batch.late);
    tracing::debug!(
        route = cx.config.name,
        events = batch.events.len(),
        late = batch.late,
        complete = batch.complete,
        "read"
    );
}

/// Handles a failed read or sweep. It stops the pipeline only if the database was restarted or replaced.
fn on_store_error(cx: &mut Context<'_>, call: StoreCall, reason: &StoreError) -> ControlFlow<Stop> {
    if reason.kind() == StoreErrorKind::Restarted {
        return Break(cx.stop_for_restart(reason));
    }

    cx.report_and_back_off(call, reason);
    Continue(())
}
