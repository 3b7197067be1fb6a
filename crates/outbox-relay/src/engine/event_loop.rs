//! Connects a pipeline to the outside: runs its commands as tasks, and waits for their responses, a timer or a wakeup.
//!
//! Once the pipeline has read all events, it reads no more until a wakeup. It goes on publishing meanwhile.
//!
//! Only `Relay::run_until_idle` uses the [`IdleTracker`]. It ends the run once no route has anything left to read or to
//! publish.

use std::sync::Arc;
use std::time::Duration;

use outbox_core::{Selection, Wakeup};
use tokio::task::{JoinError, JoinSet};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

use super::command::{Command, Response, Stop};
use super::executor::Executor;
use super::idle::IdleTracker;
use super::pipeline::Pipeline;
use super::report::{ProblemProvider, ReportDetails};
use super::task::RunError;
use super::wakeups::{NextRead, Wakeups};

/// The loop runs at least this often, so that the liveness check can tell an idle route from a stuck one.
const HEARTBEAT: Duration = Duration::from_secs(2);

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
        problems: Option<&'a dyn ProblemProvider>,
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
            let is_shutting_down = shutdown.is_cancelled();
            if is_shutting_down {
                self.pipeline.shut_down(now);
            }

            let idle_deadline = self.update_idle(now);
            if let Some(stop) = self.pipeline.poll(now, &mut commands) {
                return Ok(stop);
            }

            self.wakeups.update_buckets(self.pipeline.buckets());
            for command in commands.drain(..) {
                self.start(command, now);
            }

            let deadline = self.next_deadline(idle_deadline, now);
            self.handle_next_input(deadline, shutdown, is_shutting_down).await?;

            // Take all other responses that are ready too, so that the next poll can batch the work that they cause.
            while let Some(joined) = self.tasks.try_join_next() {
                self.handle_response(joined)?;
            }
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

    /// Runs a command in a new task.
    fn start(&mut self, mut command: Command, now: Instant) {
        // A lease renewal also stores the route's condition and report. What the pipeline cannot tell, such as whether
        // the wakeup is listening, is filled in here.
        if let Command::RenewLease { condition, report, .. } = &mut command {
            condition.listener_up = self.wakeups.is_listening();
            self.report_details.add_to(report, condition, now);
        }
        if command.is_forward_read() {
            self.on_forward_read_started();
        }

        self.tasks.spawn(Arc::clone(self.executor).execute(command).in_current_span());
    }

    /// The wakeup and the idle tracker must know when a forward read starts.
    fn on_forward_read_started(&mut self) {
        self.wakeups.on_read_started(self.pipeline.buckets());
        if let Some(tracker) = &mut self.idle_tracker {
            tracker.record_read_start();
        }
    }

    fn next_deadline(&self, idle_deadline: Option<Instant>, now: Instant) -> Instant {
        [self.pipeline.next_deadline(), idle_deadline].into_iter().flatten().fold(now + HEARTBEAT, Instant::min)
    }

    /// Waits for whatever gives the pipeline work next, and passes it on if it is a response or a wakeup.
    ///
    /// `is_shutting_down` says that the pipeline has been told of the shutdown. The cancelled token is then ignored,
    /// because it would end every wait at once.
    async fn handle_next_input(
        &mut self,
        deadline: Instant,
        shutdown: &CancellationToken,
        is_shutting_down: bool,
    ) -> Result<(), RunError> {
        // A route that has become idle waits for the other routes instead of new commits.
        let tracker_if_idle = self.idle_tracker.as_deref_mut().filter(|tracker| tracker.is_idle());
        let awaits_wakeup = tracker_if_idle.is_none() && self.pipeline.awaits_wakeup();

        tokio::select! {
            Some(joined) = self.tasks.join_next() => self.handle_response(joined)?,
            cause = self.wakeups.wait(), if awaits_wakeup => {
                self.executor.counters.recorded.count_wakeup(cause);
                self.pipeline.wake(Instant::now());
            }
            () = other_route_changed(tracker_if_idle) => {}
            () = tokio::time::sleep_until(deadline) => {}
            () = shutdown.cancelled(), if !is_shutting_down => {}
        }
        Ok(())
    }

    fn handle_response(&mut self, joined: Result<Response, JoinError>) -> Result<(), RunError> {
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

        self.pipeline.handle(response, Instant::now());

        // `handle` has scheduled another read if this one found events. Cancel that if a wakeup will announce any more.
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
