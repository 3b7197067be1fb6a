//! Asks the store for a route's lease, until it grants one or the relay shuts down.
//!
//! If the active relays have different routes, or send this route elsewhere, this relay stands by without a lease.
//!
//! A rolling deploy stops the active relays as soon as the standby is ready. The standby must therefore not report that
//! it is ready unless it can reach the destination, so it checks that while it waits.
//!
//! If an old relay restarts during a halted rollout, a new relay may take over. It hands all routes back if one fails
//! without ever having delivered. A relay with `stdout:` never takes events that have had another destination, and
//! loses its route to any other relay. The same holds for `memory:`, except that it may follow `stdout:`.

use std::sync::Arc;
use std::time::Duration;

use outbox_core::{Acquisition, Condition, Ownership, PublishError, RouteReport, Selection};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

use super::command::StoreResult;
use super::dispatch::Destination;
use super::executor::Executor;
use super::report::{ProblemProvider, ReportDetails};
use super::task::pause;
use super::yielding::Yielding;
use crate::telemetry::{LogLimit, Reporter, StoreCall};

const LOG_TARGET: &str = "outbox_relay::engine::route";

/// The errors of acquiring the lease, opening its lane and releasing it are all reported as this one kind of call.
pub(super) const LEASE_CALL: StoreCall = StoreCall::AcquireLease;

/// How long a shutdown waits for a request for the lease that is in flight.
const ACQUIRE_GRACE: Duration = Duration::from_secs(5);

/// The longest wait between two attempts to acquire the lease.
const MAX_ACQUIRE_INTERVAL: Duration = Duration::from_secs(1);

const STANDBY_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The running health checks of a standby.
type HealthChecks = JoinSet<Result<(), PublishError>>;

/// The parts of a route that are in use while it has no lease.
pub(super) struct Acquirer<'a> {
    pub(super) executor: &'a Arc<Executor>,
    /// Which of the outbox's events are this route's.
    pub(super) selection: &'a Selection,
    pub(super) problems: Option<&'a dyn ProblemProvider>,
    pub(super) reporter: &'a mut Reporter,
    /// Decides whether this relay yields.
    pub(super) yielding: &'a mut Yielding,
    pub(super) destination: &'a mut Destination,
}

impl Acquirer<'_> {
    /// Registers this relay for the route and acquires buckets. Retries until shutdown, and then returns `None`.
    pub(super) async fn run(mut self, shutdown: &CancellationToken) -> Option<Acquired> {
        let mut standby_log = LogLimit::once_per(STANDBY_LOG_INTERVAL);
        let mut health_checks = HealthChecks::new();

        // Health checks are this loop's job now. Any that was in flight under the last lease will never be answered.
        self.destination.hand_over(Instant::now());

        while !shutdown.is_cancelled() {
            let sent_at = Instant::now();
            let report = self.route_report(sent_at);
            self.reporter.record_heartbeat(sent_at);

            // This shows a process with many outboxes that the route still has work in progress. It stays set after a
            // success, because the route then waits for the store to open its reader.
            self.reporter.set_awaits_store(true);
            let Some(response) = self.request_buckets(&report, shutdown).await else { break };

            match response {
                Ok(Acquisition::Owned(ownership)) => {
                    self.reporter.clear_standby();
                    return Some(Acquired { ownership, sent_at });
                }
                Ok(Acquisition::Standby { difference, is_paused }) => {
                    self.reporter.replace_paused(is_paused);
                    self.stand_by(difference, &mut standby_log, &mut health_checks, sent_at);
                }
                // This relay has no lease that it could lose, so it simply retries.
                Ok(Acquisition::Lost) => {}
                Err(error) => self.reporter.report_store_error(LEASE_CALL, &error),
            }
            self.reporter.set_awaits_store(false);

            self.wait_before_retry(&mut health_checks, shutdown).await;
        }

        None
    }

    /// Returns the report that the store saves with a request.
    fn route_report(&self, now: Instant) -> RouteReport {
        let mut report = RouteReport::default();

        // The other relays learn from this whether this one can deliver.
        self.yielding.fill_in_report(&self.destination.health(now), &mut report);

        // A route's condition, such as its paused topics, comes from its pipeline. There is none without a lease.
        let no_condition = Condition::default();
        ReportDetails::new(self.executor, self.problems, now).add_to(&mut report, &no_condition, now);

        report
    }

    /// Asks the store for buckets once. Returns `None` if a shutdown has given up on the response.
    async fn request_buckets(
        &mut self,
        report: &RouteReport,
        shutdown: &CancellationToken,
    ) -> Option<StoreResult<Acquisition>> {
        let mut acquiring = self.executor.store.acquire(self.selection, self.executor.config.lease, report);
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

    /// Reports how this relay differs from the active ones, and whether it could deliver instead.
    fn stand_by(&mut self, difference: String, log: &mut LogLimit, health_checks: &mut HealthChecks, now: Instant) {
        if log.permit(now) {
            tracing::warn!(
                target: LOG_TARGET,
                route = self.executor.config.name,
                difference,
                "standing by: active relays have a different route configuration"
            );
        }

        self.reporter.set_standby(difference);

        self.start_health_check_if_due(health_checks);
        self.report_standby_health();
    }

    fn start_health_check_if_due(&mut self, checks: &mut HealthChecks) {
        // A standby publishes nothing, so only a health check can show that its destination works. One is therefore due
        // not only after a failure, but also if the destination is silent.
        let must_check = self.destination.try_begin_check(true, Instant::now());
        if must_check {
            let executor = Arc::clone(self.executor);
            checks.spawn(async move { executor.check_health().await }.in_current_span());
        }
    }

    /// Shows in a standby's status whether it could deliver, which decides whether it is ready.
    fn report_standby_health(&mut self) {
        let health = self.destination.health(Instant::now());
        self.yielding.update_as_standby(&health, Instant::now());
        self.yielding.update_status(&health, self.reporter);

        self.reporter.set_destination(self.destination.state());
    }

    /// Waits before the next request. If a health check finishes, this records its result and returns early.
    async fn wait_before_retry(&mut self, health_checks: &mut HealthChecks, shutdown: &CancellationToken) {
        let interval = (self.executor.config.lease / 10).min(MAX_ACQUIRE_INTERVAL);
        let jittered = interval.mul_f64(0.5 + 0.5 * fastrand::f64());

        tokio::select! {
            () = pause(jittered, shutdown) => {}
            Some(Ok(result)) = health_checks.join_next() => {
                let jitter = fastrand::f64();
                self.destination.record_check(result, Instant::now(), jitter);
            }
        }
    }
}

/// A lease that the store has granted.
pub(super) struct Acquired {
    pub(super) ownership: Ownership,
    /// When the successful request was sent, from which the lease is measured.
    pub(super) sent_at: Instant,
}
