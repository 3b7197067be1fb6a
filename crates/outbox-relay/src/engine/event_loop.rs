//! Connects a pipeline to the outside: runs its commands as tasks, and waits for their responses, a timer or a wakeup.
//!
//! The *pipeline* is the state machine of one route, and does no I/O. A *wakeup* says that new events may have been
//! committed. Its source must know when the route reads, so this loop tells it about each *forward read*, which is a
//! read of new events. Reloads of events that were dropped from memory do not concern it.

use std::sync::Arc;
use std::time::Duration;

use outbox_core::{Activity, Condition, ReadBatch, Selection, Wakeup};
use tokio::task::{JoinError, JoinSet};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

use super::command::{Command, Response, Stop};
use super::deadline::earlier;
use super::executor::Executor;
use super::idle::IdleTracker;
use super::pipeline::Pipeline;
use super::report::{ProblemSource, Reports};
use super::task::RunError;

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
    /// Which of the outbox's events are this route's.
    selection: &'a Selection,
    wakeup: &'a mut dyn Wakeup,
    /// Set if the relay runs only until all its routes are idle.
    idle_tracker: Option<&'a mut IdleTracker>,
    reports: Reports<'a>,
    /// Whether the wakeup source has been told that the route is resting, because the pipeline has no buckets (parts of
    /// the route's events) to read.
    is_resting: bool,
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
        let reports = Reports::new(executor, problems, Instant::now());
        Self { tasks: JoinSet::new(), pipeline, executor, selection, wakeup, idle_tracker, reports, is_resting: false }
    }

    /// Runs until the pipeline stops, and returns why it did.
    pub(super) async fn run(&mut self, shutdown: &CancellationToken) -> Result<Stop, RunError> {
        let mut commands = Vec::new();

        loop {
            let now = Instant::now();
            let is_stopping = shutdown.is_cancelled();
            if is_stopping {
                self.pipeline.shut_down(now);
            }

            let idle_deadline = self.update_idle(now);
            if let Some(stop) = self.pipeline.poll(now, &mut commands) {
                return Ok(stop);
            }

            self.update_resting();
            for command in commands.drain(..) {
                self.spawn(command, now);
            }

            let deadline = self.next_deadline(idle_deadline, now);
            let first = self.wait(deadline, shutdown, is_stopping).await;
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

    /// Tells the wakeup source that the route has stopped reading, if the pipeline no longer has a bucket to read.
    fn update_resting(&mut self) {
        let has_no_buckets = self.pipeline.buckets().is_empty();
        if has_no_buckets && !self.is_resting {
            self.wakeup.note(Activity::Resting);
        }
        self.is_resting = has_no_buckets;
    }

    fn spawn(&mut self, mut command: Command, now: Instant) {
        if let Command::RenewLease { condition, .. } = &mut command {
            // Only this loop has the wakeup source, so the pipeline has left this field open.
            condition.listener_up = self.wakeup.is_listening();
            self.set_report(condition, now);
        }
        if command.is_forward_read() {
            self.before_forward_read();
        }

        self.tasks.spawn(Arc::clone(self.executor).execute(command).in_current_span());
    }

    /// Gives the store the route's report, which it saves with the next renewal.
    fn set_report(&mut self, condition: &Condition, now: Instant) {
        let mut report = self.pipeline.route_report();
        self.reports.fill_in_report(condition, now, &mut report);
        self.executor.store.set_report(&self.executor.config.name, report);
    }

    fn before_forward_read(&mut self) {
        self.wakeup.set_scope(self.selection, self.pipeline.buckets());
        self.wakeup.note(Activity::Reading);
        if let Some(tracker) = &mut self.idle_tracker {
            tracker.record_read_start();
        }
    }

    fn next_deadline(&self, idle_deadline: Option<Instant>, now: Instant) -> Instant {
        let heartbeat = now + HEARTBEAT;
        match earlier(self.pipeline.next_deadline(), idle_deadline) {
            Some(deadline) => deadline.min(heartbeat),
            None => heartbeat,
        }
    }

    /// Waits until the pipeline may have work. Returns the result of a task, if one has ended the wait.
    async fn wait(&mut self, deadline: Instant, shutdown: &CancellationToken, is_stopping: bool) -> Option<Joined> {
        // A route that has become idle waits for the other routes instead of new commits.
        let tracker_if_idle = self.idle_tracker.as_deref_mut().filter(|tracker| tracker.is_idle());
        let awaits_wakeup = tracker_if_idle.is_none() && self.pipeline.awaits_wakeup();

        tokio::select! {
            Some(joined) = self.tasks.join_next() => return Some(joined),
            cause = self.wakeup.wait(), if awaits_wakeup => {
                self.executor.counters.recorded.count_wakeup(cause);
                self.pipeline.wake(Instant::now());
            }
            Some(()) = other_route_changed(tracker_if_idle) => {}
            () = tokio::time::sleep_until(deadline) => {}
            () = shutdown.cancelled(), if !is_stopping => {}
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

        let may_sleep = match response.as_forward_read() {
            Some(read) => self.after_forward_read(read),
            None => false,
        };

        // Handling a read schedules the next one, so `sleep` must come afterwards to cancel that.
        self.pipeline.handle(response, Instant::now());
        if may_sleep {
            self.pipeline.sleep();
        }
        Ok(())
    }

    /// Returns whether the next read may wait for a wakeup. If the route goes on reading, the wakeup source is told so.
    fn after_forward_read(&mut self, read: &ReadBatch) -> bool {
        // The buckets were released during this read, so no other follows.
        if self.is_resting {
            return false;
        }

        // A route normally reads until it finds nothing. It can stop sooner if it is sure to be woken.
        let has_caught_up = read.complete && (read.events.is_empty() || self.is_woken_for_missed_commits());
        if !has_caught_up {
            self.wakeup.note(Activity::Found);
        }
        has_caught_up
    }

    /// Whether the source promises a wakeup for every commit that the latest read may have missed.
    fn is_woken_for_missed_commits(&self) -> bool {
        self.wakeup.is_notified()
    }
}

/// Waits until another route's state changes. Without a tracker, it returns `None` at once, which disables its branch
/// of a `select!`.
async fn other_route_changed(tracker: Option<&mut IdleTracker>) -> Option<()> {
    tracker?.changed().await
}
