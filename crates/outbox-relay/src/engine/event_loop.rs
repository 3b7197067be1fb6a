//! Connects a pipeline to the outside: runs its commands as tasks, and waits for their responses, a timer or a wakeup.
//!
//! The *pipeline* is the state machine of one route, and does no I/O. Once it has read all events, it *sleeps*: it
//! reads no more until a *wakeup* says that new ones may have been committed.
//!
//! `Relay::run_until_idle` also needs to know when a route is *idle*, which means that it has published them all too.

use std::sync::Arc;
use std::time::Duration;

use outbox_core::{Condition, Selection, Wakeup};
use tokio::task::{JoinError, JoinSet};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

use super::command::{Command, Response, Stop};
use super::deadline::earlier;
use super::executor::Executor;
use super::idle::IdleTracker;
use super::pipeline::Pipeline;
use super::report::{ProblemSource, ReportDetails};
use super::task::RunError;
use super::wakeups::{NextRead, Wakeups};

/// The loop runs at least this often, so that the liveness check can tell an idle route from a stuck one.
const HEARTBEAT: Duration = Duration::from_secs(2);

/// The result of a command's task.
type Joined = Result<Response, JoinError>;

/// Drives one pipeline. Dropping it aborts the commands that are still running.
pub(super) struct EventLoop<'a> {
    /// The running commands. They are declared first, so that they are aborted before the pipeline is dropped.
    tasks: JoinSet<Response>,
    pipeline: Pipeline<'a>,
    executor: &'a Arc<Executor>,
    wakeups: Wakeups<'a>,
    /// Set if the relay runs only until all its routes are idle.
    idle_tracker: Option<&'a mut IdleTracker>,
    report_details: ReportDetails<'a>,
}

impl<'a> EventLoop<'a> {
    pub(super) fn new(
        pipeline: Pipeline<'a>,
        executor: &'a Arc<Executor>,
        selection: &'a Selection,
        wakeup: &'a mut dyn Wakeup,
        idle_tracker: Option<&'a mut IdleTracker>,
        problems: Option<&'a dyn ProblemSource>,
    ) -> Self {
        Self {
            tasks: JoinSet::new(),
            pipeline,
            executor,
            wakeups: Wakeups::new(wakeup, selection),
            idle_tracker,
            report_details: ReportDetails::new(executor, problems, Instant::now()),
        }
    }

    /// Runs until the pipeline stops, and returns why it did.
    pub(super) async fn run(&mut self, shutdown: &CancellationToken) -> Result<Stop, RunError> {
        let mut commands = Vec::new();

        loop {
            let now = Instant::now();
            let has_begun_shutdown = shutdown.is_cancelled();
            if has_begun_shutdown {
                self.pipeline.shut_down(now);
            }

            let idle_deadline = self.update_idle(now);
            if let Some(stop) = self.pipeline.poll(now, &mut commands) {
                return Ok(stop);
            }

            self.wakeups.update_buckets(self.pipeline.buckets());
            for mut command in commands.drain(..) {
                self.prepare(&mut command, now);
                self.tasks.spawn(Arc::clone(self.executor).execute(command).in_current_span());
            }

            let deadline = self.next_deadline(idle_deadline, now);
            let first = self.wait(deadline, shutdown, has_begun_shutdown).await;
            self.handle_all_finished(first)?;
        }
    }

    pub(super) fn pipeline(&self) -> &Pipeline<'a> {
        &self.pipeline
    }

    pub(super) fn abort_tasks(&mut self) {
        self.tasks.abort_all();
    }

    /// Tells the other routes whether this one is idle, if the relay runs until idle. Returns when to do so again.
    fn update_idle(&mut self, now: Instant) -> Option<Instant> {
        let tracker = self.idle_tracker.as_mut()?;
        tracker.update(&mut self.pipeline, self.executor.config.lease, now)
    }

    /// Does the part of a command that needs state from outside the pipeline.
    fn prepare(&mut self, command: &mut Command, now: Instant) {
        if let Command::RenewLease { condition, .. } = command {
            // Only this loop has the wakeup source, so the pipeline has left this field open.
            condition.listener_up = self.wakeups.is_listening();
            self.set_report(condition, now);
        }

        // A forward read looks for new events.
        if command.is_forward_read() {
            self.wakeups.on_read_started(self.pipeline.buckets());
            if let Some(tracker) = &mut self.idle_tracker {
                tracker.record_read_start();
            }
        }
    }

    /// Gives the store the route's report, which it saves with the next renewal.
    fn set_report(&mut self, condition: &Condition, now: Instant) {
        let mut report = self.pipeline.route_report();
        self.report_details.add_to(&mut report, condition, now);
        self.executor.store.set_report(&self.executor.config.name, report);
    }

    fn next_deadline(&self, idle_deadline: Option<Instant>, now: Instant) -> Instant {
        let heartbeat = now + HEARTBEAT;
        match earlier(self.pipeline.next_deadline(), idle_deadline) {
            Some(deadline) => deadline.min(heartbeat),
            None => heartbeat,
        }
    }

    /// Waits until the pipeline may have work. Returns the result of a task, if one has ended the wait.
    ///
    /// A shutdown ends the wait unless the pipeline knows of it already. The token cannot show that, because it may
    /// have been cancelled since the last poll.
    async fn wait(
        &mut self,
        deadline: Instant,
        shutdown: &CancellationToken,
        has_begun_shutdown: bool,
    ) -> Option<Joined> {
        // A route that has become idle waits for the other routes instead of new commits.
        let is_idle = self.idle_tracker.as_ref().is_some_and(|tracker| tracker.is_idle());
        let awaits_wakeup = !is_idle && self.pipeline.awaits_wakeup();

        tokio::select! {
            Some(joined) = self.tasks.join_next() => return Some(joined),
            cause = self.wakeups.wait(), if awaits_wakeup => {
                self.executor.counters.recorded.count_wakeup(cause);
                self.pipeline.wake(Instant::now());
            }
            () = other_route_changed(self.idle_tracker.as_deref_mut()), if is_idle => {}
            () = tokio::time::sleep_until(deadline) => {}
            () = shutdown.cancelled(), if !has_begun_shutdown => {}
        }
        None
    }

    /// Handles all available responses before the next poll, so that one DELETE covers all their acknowledged events.
    fn handle_all_finished(&mut self, first: Option<Joined>) -> Result<(), RunError> {
        if let Some(joined) = first {
            self.handle_response(joined)?;
        }
        while let Some(joined) = self.tasks.try_join_next() {
            self.handle_response(joined)?;
        }
        Ok(())
    }

    fn handle_response(&mut self, joined: Joined) -> Result<(), RunError> {
        // A publisher's panic is caught within its task, so a task that fails is one that called the store.
        let response =
            joined.map_err(|error| RunError::new(self.executor.config.name.clone(), "a store task", error))?;

        if let Response::Published { .. } = response
            && let Some(tracker) = &self.idle_tracker
        {
            tracker.record_publish();
        }

        let next_read = match response.as_forward_read() {
            Some(read) => self.wakeups.on_read_ended(read),
            None => NextRead::AsScheduled,
        };

        // Handling a read schedules the next one, so `sleep` must come afterwards to cancel that.
        self.pipeline.handle(response, Instant::now());
        if next_read == NextRead::AfterWakeup {
            self.pipeline.sleep();
        }
        Ok(())
    }
}

/// Waits until another route's state changes, or forever without a tracker.
async fn other_route_changed(tracker: Option<&mut IdleTracker>) {
    match tracker {
        Some(tracker) => tracker.changed().await,
        None => std::future::pending().await,
    }
}
