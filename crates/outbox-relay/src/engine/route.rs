//! The async driver of one route: acquires a lease, runs a pipeline on it, and repeats until shutdown.
//!
//! The *lease* gives this relay some *buckets*, its part of the route's events. It reads them through a *lane*, the
//! store's cursor. The *pipeline* holds all state that is valid for one lease. Two things outlive it: the destination's
//! health, and the decision to *yield*, which leaves the buckets to another relay because this one cannot deliver.
//!
//! If the active relays have a different route configuration, this one gets no lease and is a *standby*.

use std::sync::Arc;
use std::time::Duration;

use outbox_core::{
    Acquisition, Activity, Buckets, Condition, ConfigError, Errors, Lane, Ownership, PublishError, Publisher,
    RouteReport, Routes, Selection, Store, StoreErrorKind, Wakeup,
};
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

use super::command::{Stop, StoreResult};
use super::context::Context;
use super::dispatch::{Destination, Dispatch, IfSilent};
use super::event_loop::EventLoop;
use super::executor::{Executor, Tenant};
use super::idle::IdleTracker;
use super::lease::Lease;
use super::pipeline::Pipeline;
use super::quota::Quota;
use super::report::{ProblemSource, Reports};
use super::task::{RunError, pause, run_with_shutdown};
use super::yielding::Yielding;
use crate::telemetry::{LogLimit, Reporter, RouteHealth, StoreCall};
use crate::{PollWakeup, RouteConfig};

/// The timeout for releasing the lease, and for closing the publisher.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a shutdown waits for a request for the lease that is in flight.
const ACQUIRE_GRACE: Duration = Duration::from_secs(5);

/// The errors of acquiring the lease, opening its lane and releasing it are all reported as this one kind of call.
const LEASE_CALL: StoreCall = StoreCall::AcquireLease;

/// The timeout for the write of [`undo_crash_marker`].
const UNDO_MARKER_TIMEOUT: Duration = Duration::from_secs(3);

/// The longest wait between two attempts to acquire the lease.
const MAX_ACQUIRE_INTERVAL: Duration = Duration::from_secs(1);

/// The wait before another attempt to open the lane or to release the lease.
const STORE_RETRY: Duration = Duration::from_millis(250);

const STANDBY_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// One outbox reader and one publisher.
///
/// A standalone route publishes every event that matches its filter. Use a [`Relay`](crate::Relay) to also promote
/// scheduled events and report unrouted ones.
#[derive(Debug)]
pub struct Route {
    executor: Arc<Executor>,
    selection: Selection,
    wakeup: Box<dyn Wakeup>,
    yielding: Yielding,
    pub(super) reporter: Reporter,
    /// Set by [`Relay::run_until_idle`](crate::Relay::run_until_idle).
    pub(super) idle_tracker: Option<IdleTracker>,
    /// Adds problems from outside the engine to the report that this route stores.
    pub(super) problems: Option<Arc<dyn ProblemSource>>,
    /// False if other routes use the publisher too.
    pub(super) closes_publisher: bool,
}

impl Route {
    /// Creates a route without connecting.
    ///
    /// # Errors
    /// Returns all configuration errors.
    pub fn new(
        config: RouteConfig,
        store: Arc<dyn Store>,
        publisher: Arc<dyn Publisher>,
    ) -> Result<Self, Errors<ConfigError>> {
        config.validate()?;

        // `Routes` checks the filter, which the configuration calls `match`.
        let routes = Routes::new([(&config.name, config.filter.clone())]).map_err(|errors| {
            errors.iter().map(|error| ConfigError::new("match", error.to_string())).collect::<Vec<_>>()
        })?;
        // `routes` was built from this route.
        let selection = routes.selection(&config.name).expect("the only route has a selection");

        let crash_isolation_lock = Arc::new(Mutex::new(()));
        let tenant = None;
        Ok(Self::from_validated(config, selection, store, publisher, crash_isolation_lock, tenant))
    }

    /// Creates one of a relay's routes from a validated config.
    ///
    /// - `selection` says which events are the route's.
    /// - `crash_isolation_lock` lets only one route of the process at a time test whether an event crashes it.
    /// - `tenant` is set if the process serves many outboxes, which then share the publisher.
    pub(super) fn from_validated(
        config: RouteConfig,
        selection: Selection,
        store: Arc<dyn Store>,
        publisher: Arc<dyn Publisher>,
        crash_isolation_lock: Arc<Mutex<()>>,
        tenant: Option<Tenant>,
    ) -> Self {
        let wakeup = Box::new(PollWakeup::new(config.poll_interval));
        let is_one_of_many_outboxes = tenant.is_some();

        let mut reporter = Reporter::new(&config.name);
        reporter.is_one_of_many_outboxes = is_one_of_many_outboxes;
        let counters = Arc::clone(&reporter.counters);
        counters.recorded.watch_destinations(&publisher.destination_stats());

        let executor = Executor { config, store, publisher, counters, crash_isolation_lock, tenant };
        Self {
            executor: Arc::new(executor),
            selection,
            wakeup,
            yielding: Yielding::new(),
            reporter,
            idle_tracker: None,
            problems: None,
            closes_publisher: !is_one_of_many_outboxes,
        }
    }

    /// Replaces polling with a custom wake-up source.
    #[must_use]
    pub fn with_wakeup(mut self, wakeup: Box<dyn Wakeup>) -> Self {
        self.wakeup = wakeup;
        self
    }

    /// Returns a handle to the route's status and counters.
    #[must_use]
    pub fn health(&self) -> RouteHealth {
        self.reporter.health()
    }

    pub(super) fn name(&self) -> &str {
        &self.executor.config.name
    }

    /// Runs until `shutdown` completes. The route then waits up to `shutdown_grace` for acknowledgements, deletes the
    /// acknowledged events, releases its lease and closes the publisher.
    ///
    /// Requires a Tokio runtime with time enabled. Database and broker outages do not stop it.
    ///
    /// # Errors
    /// Returns [`RunError`] if an essential task failed.
    ///
    /// # Cancel safety
    /// Dropping the future stops the route immediately. The next run may have to wait for the lease to expire, and
    /// republishes the events that were in flight.
    pub async fn run(self, shutdown: impl Future<Output = ()>) -> Result<(), RunError> {
        run_with_shutdown(shutdown, |stop| self.run_until_cancelled(stop)).await
    }

    /// Like [`run`](Self::run), with a token instead of a future.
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

            let reason = result?;
            match reason {
                Stop::LeaseLost => {}
                Stop::Shutdown | Stop::OtherRoutes | Stop::Resumed => self.release_once(ownership).await,
                Stop::DatabaseRestarted | Stop::Yielded => self.release_with_retries(ownership, shutdown).await,
            }
        }

        Ok(())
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

    /// Registers this relay for the route and acquires buckets. Retries until shutdown, and then returns `None`.
    async fn acquire(&mut self, destination: &mut Destination, shutdown: &CancellationToken) -> Option<Acquired> {
        let mut standby_log = LogLimit::once_per(STANDBY_LOG_INTERVAL);
        let mut health_checks = HealthChecks::new();

        // This loop takes the destination over from the last pipeline. A health check that was in flight is repeated.
        destination.hand_over(Instant::now());

        while !shutdown.is_cancelled() {
            let sent_at = Instant::now();
            self.executor.store.set_report(self.name(), self.report_without_lease(destination, sent_at));
            self.reporter.record_heartbeat(sent_at);

            // After a success, this flag stays set while the lane is opened. The pipeline then updates it at each poll.
            self.reporter.set_awaits_store(true);
            match self.request_buckets(shutdown).await? {
                Ok(Acquisition::Owned(ownership)) => {
                    self.reporter.clear_standby();
                    return Some(Acquired { ownership, sent_at });
                }
                Ok(Acquisition::OtherRoutes { in_force }) => {
                    self.report_standby(in_force.as_ref(), &mut standby_log, sent_at);
                    self.check_as_standby(destination, &mut health_checks);
                }
                // This relay has no lease that it could lose, so it simply tries again.
                Ok(Acquisition::Lost) => {}
                Err(error) => self.reporter.report_store_error(LEASE_CALL, &error),
            }
            self.reporter.set_awaits_store(false);

            wait_before_retry(&self.executor.config, destination, &mut health_checks, shutdown).await;
        }

        None
    }

    /// Asks the store for buckets once. Returns `None` if a shutdown has given up on the response.
    async fn request_buckets(&mut self, shutdown: &CancellationToken) -> Option<StoreResult<Acquisition>> {
        let mut acquiring = self.executor.store.acquire(&self.selection, self.executor.config.lease);
        let response = tokio::select! {
            result = &mut acquiring => Some(result),
            // Wait for the call even on shutdown. If it were dropped, it could still acquire buckets that are never
            // released.
            () = shutdown.cancelled() => timeout(ACQUIRE_GRACE, acquiring).await.ok(),
        };

        if let Some(Ok(_)) = response {
            self.reporter.clear_all_store_errors();
        }
        response
    }

    /// Reports that this relay stands by, because the active relays have the routes `in_force` instead of its own.
    fn report_standby(&mut self, in_force: Option<&Routes>, log: &mut LogLimit, now: Instant) {
        let difference = match in_force {
            Some(in_force) => self.selection.routes().difference(in_force),
            None => "this version cannot read the active route configuration".to_owned(),
        };

        if log.permit(now) {
            tracing::warn!(
                route = self.name(),
                difference,
                "standing by: active relays have a different route configuration"
            );
        }

        self.reporter.set_standby(difference);
        self.reporter.replace_paused(self.executor.store.is_paused(self.name()));
    }

    /// Checks the destination while this relay is a standby. A rolling deploy stops the active relays as soon as the
    /// standby is ready, so it must not report that it is ready unless it can reach the destination.
    fn check_as_standby(&mut self, destination: &mut Destination, checks: &mut HealthChecks) {
        // A standby publishes nothing, so only a health check can show that its destination works. One is therefore due
        // not only after a failure, but also if the destination is *silent*: it has not been heard from for a while.
        let must_check = destination.try_begin_check(IfSilent::Check, Instant::now());
        if must_check {
            let executor = Arc::clone(&self.executor);
            checks.spawn(async move { executor.check_health().await }.in_current_span());
        }

        let health = destination.health(Instant::now());
        self.yielding.update_as_standby(&health, Instant::now());
        self.yielding.update_status(&health, &self.reporter);

        // Having published nothing, it has no topic that is paused to wait for a consumer's handler.
        let awaits_handler = false;
        self.reporter.set_destination(destination.state(), awaits_handler);
    }

    /// Builds the report that the store saves with a request for the lease, when no pipeline exists to supply one.
    fn report_without_lease(&self, destination: &Destination, now: Instant) -> RouteReport {
        let mut report = RouteReport::default();
        self.yielding.fill_in_report(&destination.health(now), &mut report);

        let mut reports = Reports::new(&self.executor, self.problems.as_deref(), now);
        reports.fill_in_report(&Condition::default(), now, &mut report);
        report
    }

    /// Opens the lane over the owned buckets. Retries until shutdown, and then returns `None`.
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

    /// Releases the lease, retrying through an outage. Two cases need this:
    ///
    /// - If this relay has stopped because it cannot deliver, the other relays wait for the release.
    /// - A database restart may have lost recent changes of ownership. Releasing first gives the next lease newer
    ///   fencing tokens, with which the store rejects the writes of earlier owners.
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

/// A lease that the store has granted.
struct Acquired {
    ownership: Ownership,
    /// When the successful request was sent, from which the lease is measured.
    sent_at: Instant,
}

/// The running health checks of a standby.
type HealthChecks = JoinSet<Result<(), PublishError>>;

/// Waits before the next request for the lease. If a health check finishes, this records its result and returns early.
async fn wait_before_retry(
    config: &RouteConfig,
    destination: &mut Destination,
    health_checks: &mut HealthChecks,
    shutdown: &CancellationToken,
) {
    let interval = (config.lease / 10).min(MAX_ACQUIRE_INTERVAL);
    let jittered = interval.mul_f64(0.5 + 0.5 * fastrand::f64());

    tokio::select! {
        () = pause(jittered, shutdown) => {}
        Some(Ok(result)) = health_checks.join_next() => {
            let jitter = fastrand::f64();
            destination.record_check(result, Instant::now(), jitter);
        }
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
        cx.quota = Quota::of(Arc::clone(&tenant.shared));
    }

    let is_paused = executor.store.is_paused(&executor.config.name);
    let lease = Lease::new(&mut cx, acquired.ownership.clone(), acquired.sent_at, is_paused);
    let dispatch = Dispatch::new(&cx, executor.publisher.as_ref(), destination);

    Pipeline::new(cx, lease, lane, dispatch, yielding)
}

/// Undoes the *crash marker* of a pipeline that has stopped, if it has one.
///
/// An event that is suspected of crashing the relay has a crash stored against it before it is sent, which its outcome
/// normally clears. If the pipeline stops before there is an outcome, the relay has not crashed either.
async fn undo_crash_marker(event_loop: &mut EventLoop<'_>, executor: &Executor) {
    // Abort the publish first, so that it cannot crash the process after the marker is gone.
    event_loop.abort_tasks();
    let Some((ownership, undo)) = event_loop.pipeline().crash_marker_undo() else { return };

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn run_future_is_send() {
        fn needs_send<T: Send>(_: impl FnOnce(Route) -> T) {}
        needs_send(|route| route.run(std::future::pending()));
    }
}
