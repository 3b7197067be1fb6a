//! The async driver of one route: acquires a lease, runs a pipeline on it, and repeats until shutdown.
//!
//! The pipeline holds all state that is valid for one lease. Two things outlive it: the destination's health, and the
//! decision to yield.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use outbox_core::{Activity, Buckets, Lane, Ownership, Publisher, Selection, Store, StoreErrorKind, Wakeup};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use super::acquire::{Acquired, Acquirer, LEASE_CALL};
use super::command::{Stop, StoreResult};
use super::context::Context;
use super::dispatch::{Destination, Dispatch};
use super::event_loop::EventLoop;
use super::executor::{Executor, SplitLog, Tenant};
use super::idle::IdleTracker;
use super::lease::Lease;
use super::pipeline::Pipeline;
use super::quota::Quota;
use super::report::ProblemProvider;
use super::task::{RunError, pause};
use super::yielding::Yielding;
use crate::publishers::fan_out::destination_stats;
use crate::telemetry::{Reporter, RouteHealth};
use crate::{PollWakeup, RouteConfig};

/// The timeout for releasing the lease, and for closing the publisher.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout for a stopped pipeline's last write, which takes back a crash that was counted against an event.
const UNDO_MARKER_TIMEOUT: Duration = Duration::from_secs(3);

/// The wait before another attempt to open the lane or to release the lease.
const STORE_RETRY: Duration = Duration::from_millis(250);

/// One outbox reader and one publisher.
#[derive(Debug)]
pub(super) struct Route {
    /// Holds the route's configuration, store and publisher, and runs the pipeline's calls to the latter two.
    executor: Arc<Executor>,
    selection: Selection,
    wakeup: Box<dyn Wakeup>,
    yielding: Yielding,
    pub(super) reporter: Reporter,
    /// Set by [`Relay::run_until_idle`](crate::Relay::run_until_idle).
    pub(super) idle_tracker: Option<IdleTracker>,
    /// Adds problems from outside the engine to the report that this route stores.
    pub(super) problems: Option<Arc<dyn ProblemProvider>>,
    /// False if other routes use the publisher too.
    pub(super) closes_publisher: bool,
}

impl Route {
    /// Creates one of a relay's routes from a validated config.
    ///
    /// - `selection` says which events are the route's.
    /// - `wakeup` replaces polling.
    /// - `crash_isolation_lock` lets only one route of the process at a time test whether an event crashes it.
    /// - `tenant` is set if the process serves many outboxes, which then share the publisher.
    pub(super) fn from_validated(
        mut config: RouteConfig,
        selection: Selection,
        store: Arc<dyn Store>,
        publisher: Arc<dyn Publisher>,
        wakeup: Option<Box<dyn Wakeup>>,
        crash_isolation_lock: Arc<Mutex<()>>,
        tenant: Option<Tenant>,
    ) -> Self {
        // A publisher that panics here does so again when the route runs, which reports the panic as an error.
        config.adapt_to(catch_unwind(AssertUnwindSafe(|| publisher.capabilities())).unwrap_or_default());

        let wakeup = wakeup.unwrap_or_else(|| Box::new(PollWakeup::new(config.poll_interval)));
        let is_one_of_many_outboxes = tenant.is_some();

        let mut reporter = Reporter::new(&config.name);
        reporter.is_one_of_many_outboxes = is_one_of_many_outboxes;

        // If the publisher has several destinations, the route's metrics include the statistics of each.
        let counters = Arc::clone(&reporter.counters);
        counters.recorded.watch_destinations(&destination_stats(&*publisher));

        let executor = Executor {
            config,
            store,
            publisher,
            counters,
            crash_isolation_lock,
            tenant,
            split_log: SplitLog::default(),
        };
        Self {
            executor: Arc::new(executor),
            selection,
            wakeup,
            yielding: Yielding::new(),
            reporter,
            idle_tracker: None,
            problems: None,
            // Many outboxes share one publisher, so none of them may close it.
            closes_publisher: !is_one_of_many_outboxes,
        }
    }

    /// Returns a handle to the route's status and counters.
    pub(super) fn health(&self) -> RouteHealth {
        self.reporter.health()
    }

    pub(super) fn name(&self) -> &str {
        &self.executor.config.name
    }

    /// Runs until `shutdown` is cancelled, as [`Relay::run`](crate::Relay::run) describes.
    pub(super) async fn run_until_cancelled(mut self, shutdown: CancellationToken) -> Result<(), RunError> {
        let result = self.run_one_lease_after_another(&shutdown).await;
        self.reporter.mark_ended();

        if self.closes_publisher {
            let closed = timeout(CLOSE_TIMEOUT, self.executor.publisher.close()).await;
            if closed.is_err() {
                tracing::warn!(route = self.name(), "the publisher did not close within {CLOSE_TIMEOUT:?}");
            }
        }
        result
    }

    async fn run_one_lease_after_another(&mut self, shutdown: &CancellationToken) -> Result<(), RunError> {
        // What is known about the destination is kept outside the loop, so that it survives the loss of a lease.
        let mut destination = Destination::new(&self.executor.config, &self.reporter.counters, Instant::now());
        if let Some(tenant) = &self.executor.tenant {
            destination.share_with(&tenant.shared);
        }

        while let Some(acquired) = self.acquire(&mut destination, shutdown).await {
            let ownership = &acquired.ownership;

            let result = match self.open_lane(ownership, shutdown).await {
                // The pipeline's future is large, so it is kept on the heap.
                Some(lane) => Box::pin(self.run_pipeline(&acquired, lane, &mut destination, shutdown)).await,
                // Shutdown came before the lane could be opened.
                None => Ok(Stop::Shutdown),
            };
            self.report_pipeline_ended();

            // Each pipeline starts with a new lease, so this one must end even if the route goes on. After a shutdown,
            // `acquire` ends the loop.
            match result? {
                // There is nothing left to release.
                Stop::LeaseLost => {}
                // If this fails, the lease is left to expire.
                Stop::Shutdown | Stop::OtherRoutesActive | Stop::ResumedAfterPause => {
                    self.release_once(ownership).await
                }
                // The other relays wait for the release, because this one cannot deliver.
                Stop::Yielded => self.release_with_retries(ownership, shutdown).await,
                // The restart may have lost recent changes of ownership. Releasing first gives the next lease newer
                // fencing tokens, with which the store rejects the writes of earlier owners.
                Stop::DatabaseRestarted => self.release_with_retries(ownership, shutdown).await,
            }
        }

        Ok(())
    }

    /// Registers this relay for the route and acquires buckets. Retries until shutdown, and then returns `None`.
    async fn acquire(&mut self, destination: &mut Destination, shutdown: &CancellationToken) -> Option<Acquired> {
        let acquirer = Acquirer {
            executor: &self.executor,
            selection: &self.selection,
            problems: self.problems.as_deref(),
            reporter: &mut self.reporter,
            yielding: &mut self.yielding,
            destination,
        };
        acquirer.run(shutdown).await
    }

    /// Opens the lane over the owned buckets. Retries until shutdown, and then returns `None`.
    ///
    /// This is the last step of taking up a lease, so its errors are reported like those of acquiring one.
    async fn open_lane(&mut self, ownership: &Ownership, shutdown: &CancellationToken) -> Option<Box<dyn Lane>> {
        while !shutdown.is_cancelled() {
            self.reporter.record_heartbeat(Instant::now());

            match self.executor.store.open_lane(ownership).await {
                Ok(mut lane) => {
                    self.reporter.clear_store_error(LEASE_CALL);
                    if let Some(max_bytes) = self.executor.publisher.capabilities().max_event_bytes {
                        lane.limit_event_bytes(max_bytes);
                    }
                    return Some(lane);
                }
                Err(error) => self.reporter.report_store_error(LEASE_CALL, &error),
            }

            pause(STORE_RETRY, shutdown).await;
        }

        None
    }

    /// Runs a pipeline until it stops.
    async fn run_pipeline(
        &mut self,
        acquired: &Acquired,
        lane: Box<dyn Lane>,
        destination: &mut Destination,
        shutdown: &CancellationToken,
    ) -> Result<Stop, RunError> {
        let pipeline =
            build_pipeline(&self.executor, acquired, lane, &mut self.reporter, destination, &mut self.yielding);
        let mut event_loop = EventLoop::new(
            pipeline,
            &self.executor,
            &acquired.ownership.selection,
            self.wakeup.as_mut(),
            self.idle_tracker.as_mut(),
            self.problems.as_deref(),
        );

        let stop = event_loop.run(shutdown).await?;

        undo_crash_marker(&mut event_loop, &self.executor).await;
        Ok(stop)
    }

    fn report_pipeline_ended(&mut self) {
        self.reporter.set_buckets(Buckets::NONE);
        self.reporter.gauges.clear();

        // The route reads nothing until it has a new lease, so it needs no wakeups.
        self.wakeup.note(Activity::Resting);

        // Events may still be waiting for the route, so a relay that runs until it is idle must go on.
        if let Some(tracker) = &mut self.idle_tracker {
            tracker.report_busy();
        }
    }

    /// Releases the lease, retrying through an outage.
    async fn release_with_retries(&mut self, ownership: &Ownership, shutdown: &CancellationToken) {
        while !shutdown.is_cancelled() {
            self.reporter.record_heartbeat(Instant::now());
            let Err(error) = self.executor.store.release(ownership).await else { return };

            self.reporter.report_store_error(LEASE_CALL, &error);
            if error.kind() != StoreErrorKind::Unavailable {
                return;
            }
            pause(STORE_RETRY, shutdown).await;
        }

        // On shutdown, make one last attempt.
        self.release_once(ownership).await;
    }

    async fn release_once(&mut self, ownership: &Ownership) {
        let failure = "failed to release the route lease; leaving it to expire";
        best_effort(self.name(), CLOSE_TIMEOUT, self.executor.store.release(ownership), failure).await;
    }
}

/// Creates the pipeline for a lease. It borrows the state that outlives the lease.
fn build_pipeline<'a>(
    executor: &'a Executor,
    acquired: &Acquired,
    lane: Box<dyn Lane>,
    reporter: &'a mut Reporter,
    destination: &'a mut Destination,
    yielding: &'a mut Yielding,
) -> Pipeline<'a> {
    let seed = fastrand::u64(..);
    let mut cx = Context::new(&executor.config, reporter, Instant::now(), seed);
    if let Some(tenant) = &executor.tenant {
        cx.quota = Quota::new(Some(Arc::clone(&tenant.shared)));
        cx.buffer.share_retry_budget(&tenant.shared.retrying_outboxes);
    }

    let lease = Lease::new(&mut cx, acquired.ownership.clone(), acquired.sent_at);
    let dispatch = Dispatch::new(&mut cx, executor.publisher.as_ref(), destination);

    Pipeline::new(cx, lease, lane, dispatch, yielding)
}

/// Undoes the crash marker of a pipeline that has stopped, if it has one.
///
/// The marker has raised the event's stored crash count. A pipeline that stops cleanly before the outcome is known must
/// lower that count again.
async fn undo_crash_marker(event_loop: &mut EventLoop<'_>, executor: &Executor) {
    // Abort the publish first, so that it cannot crash the process after the marker is gone.
    event_loop.abort_tasks();
    let Some((ownership, undo)) = event_loop.pipeline().write_back_to_undo_marker() else { return };

    let write = executor.store.write_back(ownership, std::slice::from_ref(undo));
    let failure = "failed to undo a crash attempt counted against an event; it is cleared once the event is confirmed";
    best_effort(&executor.config.name, UNDO_MARKER_TIMEOUT, write, failure).await;
}

/// Runs a store call for at most `limit`, and logs `failure` unless it succeeds.
async fn best_effort<T>(route: &str, limit: Duration, call: impl Future<Output = StoreResult<T>>, failure: &str) {
    let error = match timeout(limit, call).await {
        Ok(Ok(_)) => return,
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("no response within {limit:?}"),
    };

    tracing::warn!(route, error, "{failure}");
}
