//! Connects the stages of one route for the lifetime of one lease. Time is an input and I/O is returned as commands.
//!
//! | Stage | Job |
//! |---|---|
//! | `Lease` | Holds this relay's buckets, and says what the other stages may do |
//! | `Fetch`, `Refresh` | Read events into the buffer, and notice operators' changes to those that wait |
//! | `Dispatch` | Publishes buffered events, and decides what each outcome means |
//! | `Completion` | Stores the outcomes: settles acknowledged events, and writes failures back |
//!
//! The stages share a `Context`, which holds the time, the buffer, the window and the store's backoff.
//!
//! A pipeline that must stop, for example to yield, starts no new work and waits for the calls in flight. During
//! a shutdown, it meanwhile hands over the buckets that have no event in flight to the other relays.
//!
//! Dispatch publishes a crash suspect only after completion has stored its crash marker.

mod status;
mod stopping;

use std::ops::ControlFlow::{self, Break, Continue};
use std::sync::Arc;

use outbox_core::{Buckets, Lane, Ownership, Peers, RouteReport, WriteBack};
use tokio::time::Instant;

use self::status::Announcements;
use self::stopping::Stopping;
use super::command::{Command, LeaseGrant, Response, Stop, StoreAction};
use super::completion::{Completion, WriteEffects};
use super::context::Context;
use super::dispatch::{Dispatch, ExtraChecks};
use super::fetch::{Fetch, Refresh};
use super::lease::Lease;
use super::yielding::Yielding;

/// The stages of one route. The caller alternates [`poll`](Self::poll), which returns commands, with
/// [`handle`](Self::handle), which takes their responses.
#[derive(Debug)]
pub(super) struct Pipeline<'a> {
    /// The state that all stages share, and that any of them may change.
    cx: Context<'a>,
    lease: Lease,
    fetch: Fetch,
    refresh: Refresh,
    dispatch: Dispatch<'a>,
    completion: Completion,
    /// Decides whether the relay yields. It outlives the pipeline, because yielding ends the lease.
    yielding: &'a mut Yielding,
    /// Renews the lease early if the other relays must learn of a change, because they see only what a renewal stores.
    announcements: Announcements,
    /// Set once the pipeline has begun to stop.
    stopping: Option<Stopping>,
    /// Set once a shutdown has begun to release single buckets.
    is_handing_over: bool,
}

impl<'a> Pipeline<'a> {
    pub(super) fn new(
        cx: Context<'a>,
        lease: Lease,
        lane: Box<dyn Lane>,
        dispatch: Dispatch<'a>,
        yielding: &'a mut Yielding,
    ) -> Self {
        let fetch = Fetch::new(&cx, lane, lease.grant(&cx));
        let refresh = Refresh::new(cx.now);

        Self {
            cx,
            lease,
            fetch,
            refresh,
            dispatch,
            completion: Completion::new(),
            yielding,
            announcements: Announcements::default(),
            stopping: None,
            is_handing_over: false,
        }
    }

    /// What the lease allows now. A stopping pipeline publishes nothing.
    fn grant(&self) -> LeaseGrant {
        self.lease.grant(&self.cx).publishing_only_if(self.is_running())
    }

    fn is_running(&self) -> bool {
        self.stopping.is_none()
    }

    /// Appends the commands that can start now. Returns the reason for stopping once the pipeline has stopped.
    pub(super) fn poll(&mut self, now: Instant, commands: &mut Vec<Command>) -> Option<Stop> {
        self.cx.now = now;
        self.announce_fault();
        self.adapt_limits();

        if self.is_running() {
            self.poll_while_running(commands);
        } else {
            self.poll_while_stopping(commands);
        }

        self.report_state();
        self.try_finish_stopping()
    }

    /// Renews the lease early if this relay has just become unable to deliver, so that another can take over.
    fn announce_fault(&mut self) {
        let has_fault = self.dispatch.health(self.cx.now).fault.is_some();
        self.announcements.renew_on_new_fault(has_fault, &mut self.lease);
    }

    /// Ends a stopping pipeline once its calls have finished or its grace period is over, and returns why it stopped.
    fn try_finish_stopping(&mut self) -> Option<Stop> {
        if let Some(stopping) = self.stopping
            && (self.has_finished_calls() || stopping.is_grace_over(self.cx.now))
        {
            stopping.report_stopped(&mut self.cx, self.dispatch.calls_in_flight());
            return Some(stopping.reason());
        }
        None
    }

    /// Adapts the limits that depend on how many other pipelines are running.
    fn adapt_limits(&mut self) {
        // The outboxes of one process divide the memory among those that are busy.
        self.cx.update_quota(self.fetch.has_backlog());

        // Every relay has a pipeline for each route, and all of them delete from the same table. The more there are,
        // the longer each collects events for one DELETE.
        let routes = self.lease.ownership().selection.routes().len();
        self.completion.adapt_settle_delay(self.lease.relays() * routes);
    }

    /// Collects the commands of all stages.
    fn poll_while_running(&mut self, commands: &mut Vec<Command>) {
        self.poll_renewal(commands);

        // Only dispatch can work without the store.
        if !self.is_store_ready() {
            self.run_dispatch(self.grant());
            commands.extend(self.dispatch.take_commands());
            return;
        }

        self.poll_settle(commands);

        // The rebalance may take buckets out of the grant, so it comes before the stages that use that.
        self.poll_rebalance(commands);
        let grant = self.grant();

        // Dispatch may add a write-back, such as a crash marker, which can then start in the same poll.
        self.run_dispatch(grant);
        self.poll_write_backs(commands);
        commands.extend(self.dispatch.take_commands());

        commands.extend(self.lease.poll_crash_reset(&mut self.cx));

        // Reads come last, because they depend on the space that dispatch has left in the buffer.
        self.poll_reads(grant, commands);
    }

    /// Collects only the commands that keep the lease and finish the work that has begun.
    fn poll_while_stopping(&mut self, commands: &mut Vec<Command>) {
        // The hand-over may make a renewal due, so it comes first.
        self.poll_hand_over(commands);
        self.poll_renewal(commands);

        if self.is_store_ready() {
            self.poll_settle(commands);
            self.poll_write_backs(commands);
        }

        // Dispatch may have issued commands in reply to a response, before the pipeline began to stop.
        commands.extend(self.dispatch.take_commands());
    }

    /// Releases the drained buckets, so that a slow call delays only the aggregates of its own buckets.
    fn poll_hand_over(&mut self, commands: &mut Vec<Command>) {
        if !self.should_hand_over() {
            return;
        }

        // The other relays take more than their share only once a renewal has told them that this one wants none.
        if !self.is_handing_over {
            self.is_handing_over = true;
            self.lease.renew_soon();
        }

        self.lease.give_up_share(&mut self.cx);
        if self.is_store_ready() {
            self.poll_release(commands);
        }
    }

    /// Without a call in flight, the pipeline is about to end, and its route then releases all buckets at once.
    fn should_hand_over(&self) -> bool {
        let is_shutting_down = self.stopping.is_some_and(|stopping| stopping.reason() == Stop::Shutdown);
        is_shutting_down && self.dispatch.calls_in_flight() > 0 && self.may_have_peers()
    }

    /// While the store backs off after a failure, it is not ready, and gets only lease renewals.
    fn is_store_ready(&self) -> bool {
        self.cx.now >= self.cx.store_ready_at()
    }

    fn poll_renewal(&mut self, commands: &mut Vec<Command>) {
        if self.stopping.is_some_and(|stopping| stopping.reason() == Stop::LeaseLost) {
            return;
        }

        if let Some(ownership) = self.lease.poll_renewal(&mut self.cx) {
            let condition = self.dispatch.condition(&self.cx);
            commands.push(Command::RenewLease { ownership, condition, report: Box::new(self.route_report()) });
        }
    }

    fn poll_settle(&mut self, commands: &mut Vec<Command>) {
        // Settles are normally delayed to form larger batches. But a stop, a release of buckets and a crash suspect
        // must each wait until the acknowledged events are deleted.
        let is_releasing = !self.lease.buckets_to_release().is_empty();
        let is_urgent = !self.is_running() || is_releasing || self.has_crash_suspect();
        commands.extend(self.completion.poll_settle(&self.cx, is_urgent));
    }

    fn poll_write_backs(&mut self, commands: &mut Vec<Command>) {
        commands.extend(self.completion.poll_write(self.cx.now, self.lease.ownership()));
    }

    fn poll_reads(&mut self, grant: LeaseGrant, commands: &mut Vec<Command>) {
        commands.extend(self.refresh.poll(&mut self.cx));

        // Fetch reads less often while the lease or the circuit breaker keeps events from being published.
        let can_publish = self.dispatch.may_publish(grant);
        commands.extend(self.fetch.poll(&mut self.cx, grant, can_publish));
    }

    fn poll_rebalance(&mut self, commands: &mut Vec<Command>) {
        commands.extend(self.lease.poll_rebalance(&mut self.cx));
        self.poll_release(commands);
    }

    fn poll_release(&mut self, commands: &mut Vec<Command>) {
        // A bucket is released once none of its events is in flight, so stop retrying rows that cannot be written.
        let to_release = self.lease.buckets_to_release();
        if !to_release.is_empty() {
            self.completion.abandon_unwritable_rows(&mut self.cx, to_release);
        }
        commands.extend(self.lease.poll_release(&mut self.cx));
    }

    /// Lets dispatch start health checks and publish calls.
    fn run_dispatch(&mut self, grant: LeaseGrant) {
        self.cx.buffer.update_states(self.cx.now);

        // A health check during a call that hangs is worthwhile only if another relay could take over.
        let extra_checks =
            ExtraChecks { while_idle: self.yielding.needs_checks(), while_call_hangs: self.may_have_peers() };
        self.dispatch.poll_health_check(extra_checks, self.cx.now);

        // Until a read has ruled out a failover of the database, earlier events may have come back. See `handle`.
        let dispatch_grant = grant.publishing_only_if(!self.fetch.awaits_failover_check());

        // A crash suspect waits until the acknowledged events are deleted, so that a crash counts against it alone.
        let are_acks_deleted = self.completion.are_acks_deleted_or_stuck();
        self.dispatch.poll(&mut self.cx, dispatch_grant, are_acks_deleted);
        self.forward_store_actions();
    }

    /// Whether another relay might be able to take over.
    fn may_have_peers(&self) -> bool {
        // A process that serves many outboxes registers with an outbox only when needed, so the count may miss it. Only
        // such a process shares a route's quota among outboxes.
        let serves_many_outboxes = self.cx.quota.shared_route().is_some();
        self.lease.relays() > 1 || serves_many_outboxes
    }

    /// Passes what dispatch wants stored to the completion stage.
    fn forward_store_actions(&mut self) {
        for (event, action) in self.dispatch.take_store_actions() {
            self.completion.enqueue(&mut self.cx, event, action);
        }
    }

    /// Whether a crash suspect is being published, or waits for its turn.
    fn has_crash_suspect(&self) -> bool {
        self.dispatch.is_isolating_crash() || self.cx.buffer.has_crash_suspect()
    }

    /// Whether nothing is left for a stopping pipeline to wait for.
    fn has_finished_calls(&self) -> bool {
        self.dispatch.calls_in_flight() == 0
            && self.completion.may_stop(self.cx.now)
            && !self.lease.has_rebalance_call_in_flight()
    }

    /// Returns when to poll again if no response arrives first. Past deadlines are ignored: their work is blocked until
    /// a response arrives, so waking for them would cause a busy loop.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        let cx = &self.cx;
        let grace_ends = self.stopping.and_then(Stopping::grace_ends);

        [Some(cx.store_ready_at()), cx.buffer.next_due(cx.now), grace_ends]
            .into_iter()
            .chain(self.refresh.deadlines().map(Some))
            .chain(self.lease.deadlines(cx))
            .chain(self.fetch.deadlines())
            .chain(self.dispatch.deadlines(cx.now))
            .chain(self.completion.deadlines())
            .flatten()
            .filter(|at| *at > cx.now)
            .min()
    }

    /// Takes the response to a command.
    pub(super) fn handle(&mut self, response: Response, now: Instant) {
        self.cx.now = now;

        // A consumer's handlers may write to the outbox's database. A failover can lose such a write and bring its
        // event back, which must then be handled before the buffered ones. So a failure makes its route read first.
        if self.cx.config.reads_after_failure && response.may_indicate_failover() {
            self.fetch.request_failover_check();
        }

        // A pipeline that is already stopping keeps its first reason.
        if let Break(reason) = self.pass_to_stage(response)
            && self.is_running()
        {
            self.stopping = Some(Stopping::begin(&self.cx, reason, self.lease.owns_buckets()));
        }

        self.forward_store_actions();
        self.cx.buffer.update_states(now);
    }

    /// Passes a response to its stage, which may find a reason to stop the pipeline.
    ///
    /// Each `?` here returns such a reason. The stages deal with the errors in a `result` themselves.
    fn pass_to_stage(&mut self, response: Response) -> ControlFlow<Stop> {
        let grant = self.grant();
        let cx = &mut self.cx;

        match response {
            Response::LeaseRenewed { sent_at, result } => {
                if let Some(peers) = self.lease.on_renewed(cx, sent_at, result)?
                    && self.is_running()
                {
                    self.on_peers(&peers)?;
                }
            }
            Response::BucketsAcquired(result) => {
                let acquired = self.lease.on_buckets_acquired(cx, result)?;
                self.fetch.record_acquired(acquired);
            }
            Response::BucketsReleased(result) => self.lease.on_buckets_released(cx, result),
            Response::CrashesReset { buckets, result } => self.lease.on_crashes_reset(cx, buckets, result),

            Response::Read { lane, kind, result } => self.fetch.on_read(cx, grant, lane, kind, result)?,
            Response::Swept { lane, result } => self.fetch.on_swept(cx, grant, lane, result)?,
            Response::RetryStatesRead { events, result } => {
                let deleted_by_operator = self.refresh.on_refreshed(cx, &events, result);
                for event in deleted_by_operator {
                    self.completion.enqueue(cx, event, StoreAction::RemoveRetryRow);
                }
            }
            Response::OperatorMarkRead(result) => self.refresh.on_mark_read(cx, result),

            Response::Published { batch, purpose, result } => self.dispatch.on_published(cx, batch, &purpose, result),
            Response::HealthChecked(result) => self.dispatch.on_health_checked(cx, result),
            Response::CrashIsolationLocked(lock) => self.dispatch.on_crash_isolation_locked(cx, grant, lock),

            Response::Settled { events, result } => self.completion.on_settled(cx, events, result)?,
            Response::WrittenBack { writes, result } => {
                if let Some(effects) = self.completion.on_written_back(cx, writes, result) {
                    self.apply_write_effects(grant, effects)?;
                }
            }
        }

        Continue(())
    }

    /// Tells dispatch if its crash marker was among the writes, and stops if they show that the lease is lost.
    fn apply_write_effects(&mut self, grant: LeaseGrant, effects: WriteEffects) -> ControlFlow<Stop> {
        if let Some(marker) = effects.crash_marker {
            let grant = grant.publishing_only_if(!effects.is_lease_lost);
            self.dispatch.on_crash_marker_written(&mut self.cx, grant, marker);
        }

        if effects.is_lease_lost { Break(Stop::LeaseLost) } else { Continue(()) }
    }

    /// Decides whether to start or stop yielding, now that a renewal has returned the state of the other relays.
    fn on_peers(&mut self, peers: &Peers) -> ControlFlow<Stop> {
        // If relays with different routes own the buckets, this one can only stand by.
        let owns_buckets = self.lease.owns_buckets();
        if peers.other_routes_are_active && !owns_buckets {
            return Break(Stop::OtherRoutesActive);
        }

        let had_yielded = self.yielding.has_yielded();
        let health = self.dispatch.health(self.cx.now);
        self.yielding.update(&health, peers, owns_buckets, self.cx.now);
        self.yielding.update_status(&health, self.cx.reporter);

        match (had_yielded, self.yielding.has_yielded()) {
            (false, true) => return Break(Stop::Yielded),
            // The other relays give up buckets only once a renewal has told them that this relay is back.
            (true, false) => self.lease.renew_soon(),
            _ => {}
        }
        Continue(())
    }

    /// Stops reading and publishing, and waits at most `shutdown_grace` for the calls in flight. This may be called
    /// again and again.
    pub(super) fn shut_down(&mut self, now: Instant) {
        self.stopping = Some(Stopping::for_shutdown(self.stopping, now, self.cx.config.shutdown_grace));
    }

    /// If a crash suspect has a crash marker, returns the write-back that undoes it.
    pub(super) fn write_back_to_undo_marker(&self) -> Option<(&Arc<Ownership>, &WriteBack)> {
        let undo = self.dispatch.crash_marker_undo()?;
        Some((self.lease.ownership(), undo))
    }

    /// The buckets being read.
    pub(super) fn buckets(&self) -> Buckets {
        self.grant().buckets
    }

    /// Returns the pipeline's part of the report that each lease renewal stores. The caller fills in the other fields.
    fn route_report(&self) -> RouteReport {
        let mut report = RouteReport::default();
        report.is_paused = self.is_paused();
        report.locked = self.cx.reporter.locked_events() as u64;
        report.isolates_crash = self.has_crash_suspect();
        report.paused_topics = self.dispatch.paused_topic_reasons().take(RouteReport::MAX_TOPICS).collect();

        self.yielding.fill_in_report(&self.dispatch.health(self.cx.now), &mut report);

        // A relay that is leaving takes no share, and is no substitute for one with a fault.
        if self.is_handing_over {
            report.has_yielded = true;
            report.can_deliver = false;
        }
        report
    }

    pub(super) fn is_paused(&self) -> bool {
        self.lease.is_paused()
    }

    /// Whether a commit should [`wake`](Self::wake) the pipeline.
    pub(super) fn awaits_wakeup(&self) -> bool {
        self.is_running() && self.fetch.is_asleep() && !self.buckets().is_empty()
    }

    /// Makes the next read of new events wait for a wakeup.
    pub(super) fn sleep(&mut self) {
        self.fetch.sleep();
    }

    pub(super) fn wake(&mut self, now: Instant) {
        self.fetch.wake(now);
    }

    /// Helps the pipeline to become [idle](Self::is_idle) soon. Once nothing is left to send, there is no point in
    /// delaying a settle to form a larger batch.
    pub(super) fn hurry_to_idle(&mut self, now: Instant) {
        self.cx.buffer.update_states(now);

        if self.has_read_everything() && self.has_sent_everything() {
            self.completion.hurry_next_settle();
        }
    }

    /// Whether every event committed before the last read is published, or waits for a retry or an operator.
    pub(super) fn is_idle(&self) -> bool {
        self.is_running()
            && !self.lease.is_rebalancing()
            && self.has_stored_everything()
            && (self.is_paused() || (self.has_read_everything() && self.has_sent_everything()))
    }

    fn has_read_everything(&self) -> bool {
        self.fetch.has_read_everything(self.grant())
    }

    /// Whether the buffered events, if there are any, all wait for a stored retry or an operator.
    fn has_sent_everything(&self) -> bool {
        // Dispatch isolates (sends alone) a crash suspect, and also an event that may be breaking the connection.
        !self.dispatch.is_isolating() && !self.dispatch.has_paused_topics() && self.cx.buffer.is_idle(self.cx.now)
    }

    /// Whether the outcome of every sent event has been stored, except for stuck rows.
    fn has_stored_everything(&self) -> bool {
        self.cx.window.active_events() == 0 && self.completion.are_acks_deleted_or_stuck()
    }

    /// Updates what the process's other outboxes, the operators and the other relays see of the route.
    fn report_state(&mut self) {
        // The outboxes of one process have a common limit on requests.
        self.cx.quota.record_requests(self.dispatch.calls_in_flight());

        // An outage is no longer reported once no event is left to send.
        self.dispatch.clear_outage_if_idle(&self.cx);

        self.cx.reporter.record_heartbeat(self.cx.now);
        self.cx.reporter.track_read(self.fetch.reading_since(), self.cx.now);

        self.dispatch.report(&self.cx);
        status::update_gauges(&self.cx, self.completion.rejected_writes());

        let has_crash_suspect = self.has_crash_suspect();
        self.announcements.update_crash_suspect(has_crash_suspect, &mut self.cx, &mut self.lease);
    }
}

#[cfg(test)]
mod simulation;
