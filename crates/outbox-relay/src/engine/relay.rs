//! Runs several routes over one store, each in its own task, with two background jobs.
//!
//! The promoter moves scheduled events into the outbox when they are due, and the watcher reports events that match no
//! route. If any of these tasks fails, all are stopped.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use outbox_core::{Errors, IntoPublisher, Publisher, Routes, Store, Wakeup};
use tokio::sync::{Mutex, watch};
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

use super::background::promoter::{self, Promoter};
use super::background::unrouted::Watcher;
use super::executor::Tenant;
use super::idle::{self, Rest};
use super::route::Route;
use super::shared::SharedRoute;
use super::supervisor::Supervisor;
use super::task::{RunError, run_with_shutdown};
use super::validation::{RouteError, check};
use crate::observer::{self, Observer, ObserverSender};
use crate::telemetry::{RouteStatus, Unrouted};
use crate::{RouteConfig, RouteHealth};

/// A set of routes over one store. Each event goes only to the first route whose filter matches. Unmatched events stay
/// in the outbox and are reported.
///
/// Each route has its own reader, in-flight window, circuit breaker and lease, so an unavailable, slow or misconfigured
/// destination does not affect other routes.
///
#[doc = include_str!("relay_example.md")]
#[derive(Debug)]
pub struct Relay {
    routes: Vec<Route>,
    health: RelayHealth,
    /// Reports unrouted events. `None` if the routes match every event.
    watcher: Option<Watcher>,
    promoter: Promoter,
}

impl Relay {
    /// Creates a builder with no routes.
    #[must_use]
    pub fn builder(store: Arc<dyn Store>) -> RelayBuilder {
        RelayBuilder { store, routes: Vec::new(), promotion_interval: promoter::INTERVAL }
    }

    fn new(routes: Vec<Route>, watcher: Option<Watcher>, promoter: Promoter) -> Self {
        let health = RelayHealth {
            routes: routes.iter().map(Route::health).collect(),
            unrouted: watcher.as_ref().map(Watcher::subscribe),
            has_refused_scheduled: promoter.refusal_flag(),
        };
        Self { routes, health, watcher, promoter }
    }

    /// Returns a handle to the status of all routes.
    #[must_use]
    pub fn health(&self) -> RelayHealth {
        self.health.clone()
    }

    /// Sets what reports the problems from outside the engine. They concern the whole relay, so only its first route
    /// stores them, with each lease renewal.
    #[cfg(feature = "postgres")]
    pub(crate) fn report_problems(&mut self, provider: Arc<dyn super::report::ProblemProvider>) {
        if let Some(route) = self.routes.first_mut() {
            route.problems = Some(provider);
        }
    }

    /// Leaves the publishers open at the end, for another relay that uses them.
    #[cfg(feature = "postgres")]
    pub(crate) fn leave_publishers_open(&mut self) {
        for route in &mut self.routes {
            route.closes_publisher = false;
        }
    }

    /// Creates an independent observer of event outcomes on all routes.
    #[must_use]
    pub fn observe(&mut self) -> Observer {
        let (sender, observer) = observer::observer();
        self.add_observer(&sender);
        observer
    }

    pub(crate) fn add_observer(&mut self, sender: &ObserverSender) {
        for route in &mut self.routes {
            route.reporter.observers.add(sender.clone());
        }
    }

    /// Runs each route in its own task until `shutdown` completes. Each route then waits up to `shutdown_grace` for
    /// acknowledgements, deletes the acknowledged events, releases its lease and closes its publisher. If a route
    /// fails, the others are stopped before the error is returned.
    ///
    /// Requires a Tokio runtime with time enabled. Database and broker outages do not stop it.
    ///
    /// `shutdown` is any future: a signal, `cancelled_owned()` of a `CancellationToken`, or
    /// [`pending`](std::future::pending) for a relay that is never asked to stop.
    ///
    /// # Errors
    /// Returns the [`RunError`] of the first route that failed.
    ///
    /// # Cancel safety
    /// Dropping the future stops all routes at once. The next run may have to wait for their leases to expire, and
    /// republishes the events that were in flight.
    pub async fn run(self, shutdown: impl Future<Output = ()>) -> Result<(), RunError> {
        run_with_shutdown(shutdown, |stop| self.run_until_cancelled(stop)).await
    }

    /// Publishes all committed events and returns. Intended for tests and periodic jobs.
    ///
    /// [`Rest::Idle`] means that events committed or due before the call, and events enqueued while handling this run's
    /// events, were published, except for:
    /// - retries and scheduled events that are not yet due;
    /// - dead letters, blocked aggregates and unrouted events;
    /// - events of paused routes;
    /// - events behind a waiting event of the same aggregate.
    ///
    /// It does not wait to delete acknowledged rows that another transaction has locked.
    ///
    /// Like [`Relay::run`], this waits through destination outages, database outages, paused topics and failures, such
    /// as timeouts, that cannot yet be attributed to their event. It also continues while new events arrive. Use
    /// `shutdown` to bound the run, which then returns [`Rest::Stopped`].
    ///
    /// If other relays share the routes, this publishes its share and returns [`Rest::Shared`]. It first waits 1.5
    /// times [`RouteConfig::lease`], because a killed relay appears alive until its lease expires.
    ///
    /// # Errors
    /// See [`Relay::run`].
    ///
    /// # Cancel safety
    /// See [`Relay::run`].
    pub async fn run_until_idle(self, shutdown: impl Future<Output = ()>) -> Result<Rest, RunError> {
        run_with_shutdown(shutdown, |stop| self.run_until_idle_or_cancelled(stop)).await
    }

    async fn run_until_idle_or_cancelled(mut self, shutdown: CancellationToken) -> Result<Rest, RunError> {
        // Scheduled events that are already due must be in the outbox before a route can find it empty.
        self.promoter.promote_due(&shutdown).await;

        let (trackers, mut idle_watch) = idle::trackers(self.routes.len());
        for (route, tracker) in self.routes.iter_mut().zip(trackers) {
            route.idle_tracker = Some(tracker);
        }

        let stop = shutdown.child_token();
        // The future is large, so it is kept on the heap.
        let mut running = Box::pin(self.run_until_cancelled(stop.clone()));
        let outcome = tokio::select! {
            // The routes end by themselves only on shutdown or failure.
            result = &mut running => return result.map(|()| Rest::Stopped),
            outcome = idle_watch.all_idle() => outcome,
        };

        stop.cancel();
        running.await?;
        Ok(outcome)
    }

    /// Runs the routes and the background jobs until `stop` is cancelled. Cancels `stop` itself if a task fails, and
    /// once all routes have ended so that the background jobs end too.
    async fn run_until_cancelled(self, stop: CancellationToken) -> Result<(), RunError> {
        let mut supervisor = Supervisor::default();

        for route in self.routes {
            let name = route.name().to_owned();
            supervisor.spawn_route(name, route.run_until_cancelled(stop.clone()).in_current_span());
        }

        supervisor.spawn_job("(scheduled)", self.promoter.run(stop.clone()).in_current_span());
        if let Some(watcher) = self.watcher {
            supervisor.spawn_job("(unrouted)", watcher.run(stop.clone()));
        }

        supervisor.wait_for_all(&stop).await
    }
}

/// Builds a [`Relay`].
#[derive(Debug)]
pub struct RelayBuilder {
    store: Arc<dyn Store>,
    routes: Vec<Added>,
    promotion_interval: Duration,
}

impl RelayBuilder {
    /// Appends a route that publishes its events to `publisher` once the relay runs.
    ///
    /// `route` is a name or a [`RouteConfig`].
    #[must_use]
    pub fn publish(mut self, route: impl Into<RouteConfig>, publisher: impl IntoPublisher) -> Self {
        self.routes.push(Added { config: route.into(), publisher: publisher.into_publisher(), wakeup: None });
        self
    }

    /// Like [`publish`](Self::publish), for a route that uses a custom [`Wakeup`] instead of polling.
    #[must_use]
    pub fn route_with_wakeup(
        mut self,
        config: RouteConfig,
        publisher: Arc<dyn Publisher>,
        wakeup: Box<dyn Wakeup>,
    ) -> Self {
        self.routes.push(Added { config, publisher, wakeup: Some(wakeup) });
        self
    }

    /// Sets the polling interval for scheduled events, shared by all routes. Default 2 s.
    #[must_use]
    pub const fn promoting_every(mut self, interval: Duration) -> Self {
        self.promotion_interval = interval;
        self
    }

    /// Builds the relay without connecting.
    ///
    /// # Errors
    /// Returns all route configuration errors.
    pub fn build(self) -> Result<Relay, Errors<RouteError>> {
        let routing_table = self.validate()?;

        let crash_isolation_lock = Arc::new(Mutex::new(()));
        let mut routes = Vec::new();
        for added in self.routes {
            let tenant = None;
            routes.push(added.into_route(&routing_table, &self.store, &crash_isolation_lock, tenant));
        }

        let needs_watcher = !routing_table.match_all();
        let watcher = needs_watcher.then(|| Watcher::new(Arc::clone(&self.store), routing_table, statuses(&routes)));
        let promoter =
            Promoter::polling(self.store, self.promotion_interval, promoter_route(&routes), statuses(&routes));

        Ok(Relay::new(routes, watcher, promoter))
    }

    /// Builds the relay for one of the many outboxes that a process serves. This relay adds the outbox's name to each
    /// event, leaves the publishers open for the other tenants, and looks for due events only when `promoter_wakeup`
    /// wakes it.
    ///
    /// `shared` has an entry for each route. `crash_isolation_lock` lets only one route of the process at a time test
    /// whether an event crashes it.
    #[cfg_attr(not(feature = "postgres"), expect(dead_code, reason = "only PostgreSQL has many outboxes"))]
    pub(crate) fn build_for_outbox(
        self,
        tenant_name: &Arc<str>,
        crash_isolation_lock: &Arc<Mutex<()>>,
        shared: &[Arc<SharedRoute>],
        promoter_wakeup: Box<dyn Wakeup>,
    ) -> Result<Relay, Errors<RouteError>> {
        let routing_table = self.validate()?;

        let mut routes = Vec::new();
        for (index, added) in self.routes.into_iter().enumerate() {
            let tenant = Tenant { name: Arc::clone(tenant_name), shared: Arc::clone(&shared[index]) };
            routes.push(added.into_route(&routing_table, &self.store, crash_isolation_lock, Some(tenant)));
        }

        // Tenants get no watcher, because every outbox would then be polled. Their unrouted events count as pending.
        let watcher = None;
        let promoter = Promoter::woken_by(self.store, promoter_wakeup, promoter_route(&routes), statuses(&routes));

        Ok(Relay::new(routes, watcher, promoter))
    }

    /// Returns the table that assigns events to the added routes, or all their configuration errors.
    fn validate(&self) -> Result<Routes, Vec<RouteError>> {
        let routes: Vec<_> = self.routes.iter().map(|added| (&added.config, &added.publisher)).collect();
        check(&routes)
    }
}

/// A route that was added to a builder.
#[derive(Debug)]
struct Added {
    config: RouteConfig,
    publisher: Arc<dyn Publisher>,
    wakeup: Option<Box<dyn Wakeup>>,
}

impl Added {
    /// Builds the route, which must be in `routing_table`.
    fn into_route(
        self,
        routing_table: &Routes,
        store: &Arc<dyn Store>,
        crash_isolation_lock: &Arc<Mutex<()>>,
        tenant: Option<Tenant>,
    ) -> Route {
        // The table was built from the added routes.
        let selection = routing_table.selection(&self.config.name).expect("every added route has a selection");

        Route::from_validated(
            self.config,
            selection,
            Arc::clone(store),
            self.publisher,
            self.wakeup,
            Arc::clone(crash_isolation_lock),
            tenant,
        )
    }
}

/// A handle to the status of all routes. Cheap to clone and query; never accesses the database.
#[derive(Debug, Clone)]
pub struct RelayHealth {
    routes: Vec<RouteHealth>,
    unrouted: Option<watch::Receiver<Option<Unrouted>>>,
    has_refused_scheduled: Arc<AtomicBool>,
}

impl RelayHealth {
    /// Whether the database refuses a scheduled event that this relay tries to move into the outbox.
    #[cfg_attr(not(feature = "postgres"), expect(dead_code, reason = "only PostgreSQL has many outboxes"))]
    pub(crate) fn has_refused_scheduled(&self) -> bool {
        self.has_refused_scheduled.load(Ordering::Relaxed)
    }

    /// Returns the status handle of each route, in configuration order.
    #[must_use]
    pub fn routes(&self) -> &[RouteHealth] {
        &self.routes
    }

    /// Returns the first event found that matches no route. Updated while this relay owns a route; may be a few seconds
    /// stale.
    #[must_use]
    pub fn unrouted(&self) -> Option<Unrouted> {
        self.unrouted.as_ref()?.borrow().clone()
    }
}

/// The route whose database connections the promoter uses. Validation has made sure that there is one.
fn promoter_route(routes: &[Route]) -> &str {
    routes[0].name()
}

/// Subscribes to the status of each route.
fn statuses(routes: &[Route]) -> Vec<watch::Receiver<RouteStatus>> {
    routes.iter().map(|route| route.reporter.subscribe()).collect()
}
