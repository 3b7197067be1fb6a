//! Promotes scheduled events to the `events` table when they are due. One task serves all routes.
//!
//! The owner of the first route's first bucket does this every `poll_interval`, under an advisory lock. While a
//! constraint or trigger refuses one event, others can be up to 5 s late.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use outbox_core::{Beat, Promotion, Store, StoreError, StoreErrorKind, Wakeup};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::RouteConfig;
use crate::engine::task::pause;
use crate::telemetry::{OutageLog, RouteStatus};

/// The default polling interval.
pub(crate) const INTERVAL: Duration = Duration::from_secs(2);

/// The shortest time between two polls, if a wakeup triggers them.
const MIN_WOKEN_INTERVAL: Duration = Duration::from_millis(100);

/// The minimum delay after an error, to avoid hammering a server that is starting or denies access.
const AFTER_ERROR: Duration = Duration::from_secs(5);

/// The delay before the next poll when the database rejected some scheduled events and more are due. It limits the
/// errors that the rejections write to the server's log.
const AFTER_REFUSALS: Duration = Duration::from_secs(1);

/// After a slow poll that found nothing, the promoter waits this multiple of the poll's duration, up to
/// [`AFTER_ERROR`]. Polls become slow when an old snapshot prevents vacuum from removing promoted rows.
const SLOW_POLL_FACTOR: u32 = 20;

/// After this many consecutive errors, the promoter logs an unavailable database itself, unless a route already reports
/// a database error.
const ERRORS_BEFORE_LOGGING: u32 = 3;

/// Polls the store for due events.
#[derive(Debug)]
pub(crate) struct Promoter {
    store: Arc<dyn Store>,
    interval: Duration,
    /// The route whose database connections the promoter uses.
    route: String,
    /// The status of each route.
    routes: Vec<watch::Receiver<RouteStatus>>,
    log: OutageLog,
    /// The number of consecutive polls that have failed.
    errors: u32,
    /// Whether the database has refused an event in this relay's last successful poll.
    has_refusal: Arc<AtomicBool>,
    /// If set, each poll also waits for this wakeup, unless more events are known to be due.
    wakeup: Option<Box<dyn Wakeup>>,
}

impl Promoter {
    /// Creates a promoter that polls once per `interval`.
    pub(crate) fn polling(
        store: Arc<dyn Store>,
        interval: Duration,
        route: &str,
        routes: Vec<watch::Receiver<RouteStatus>>,
    ) -> Self {
        let interval = interval.max(RouteConfig::MIN_POLL_INTERVAL);
        let log = OutageLog::new("the table `scheduled`", route);
        Self {
            store,
            interval,
            route: route.to_owned(),
            routes,
            log,
            errors: 0,
            has_refusal: Arc::default(),
            wakeup: None,
        }
    }

    /// Creates a promoter that polls when `wakeup` wakes it.
    pub(crate) fn woken_by(
        store: Arc<dyn Store>,
        wakeup: Box<dyn Wakeup>,
        route: &str,
        routes: Vec<watch::Receiver<RouteStatus>>,
    ) -> Self {
        Self { wakeup: Some(wakeup), ..Self::polling(store, MIN_WOKEN_INTERVAL, route, routes) }
    }

    /// Returns a flag that is set while the database refuses a due event.
    pub(crate) fn refusal_flag(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.has_refusal)
    }

    /// Promotes all due events except those that the database rejects, stopping early on shutdown. Waits through
    /// database outages. Any other error is logged and ends the call, so that pending events are still published.
    pub(crate) async fn promote_due(&mut self, shutdown: &CancellationToken) {
        while !shutdown.is_cancelled() {
            let Some(promoted) = self.promote(shutdown).await else { return };

            let next_poll_in = match &promoted {
                Ok(promotion) if promotion.more => Some(Duration::ZERO),
                Err(error) if error.kind() == StoreErrorKind::Unavailable => Some(AFTER_ERROR),
                _ => None,
            };
            self.report(promoted, Instant::now());

            let Some(delay) = next_poll_in else { return };
            pause(delay, shutdown).await;
        }
    }

    /// Runs until shutdown.
    pub(crate) async fn run(mut self, shutdown: CancellationToken) {
        // Regular polls happen once per interval, at a random offset, so that relays do not poll at the same moment.
        let begun = Instant::now();
        let schedule = Beat::new(self.interval, fastrand::f64());
        let mut delay = schedule.pause(Duration::ZERO);
        let mut has_more = false;

        loop {
            pause(delay, &shutdown).await;

            // On shutdown, even a relay that does not lead goes on to `promote`, which ends the loop.
            if !self.leads() && !shutdown.is_cancelled() {
                self.has_refusal.store(false, Relaxed);
                delay = schedule.pause(begun.elapsed());
                continue;
            }

            // Nothing announces that a refused event has been repaired.
            let must_poll = has_more || self.has_refusal.load(Relaxed);
            if !must_poll && let Some(wakeup) = &mut self.wakeup {
                shutdown.run_until_cancelled(wakeup.wait()).await;
            }

            let asked = Instant::now();
            let Some(promoted) = self.promote(&shutdown).await else { return };
            let now = Instant::now();

            has_more = matches!(promoted, Ok(Promotion { more: true, .. }));
            delay = delay_after(&promoted, schedule.pause(now - begun), now - asked);
            self.report(promoted, now);
        }
    }

    /// Polls the store once, or returns `None` on shutdown. It is safe to cancel the call, because it is atomic.
    async fn promote(&mut self, shutdown: &CancellationToken) -> Option<Result<Promotion, StoreError>> {
        shutdown.run_until_cancelled(self.store.promote(&self.route)).await
    }

    /// Whether this relay polls for scheduled events. Only the owner of the first route's first bucket does, so the
    /// task fails over with that bucket.
    fn leads(&self) -> bool {
        self.routes.first().is_some_and(|route| route.borrow().leads)
    }

    /// Logs the result of a poll.
    fn report(&mut self, promoted: Result<Promotion, StoreError>, now: Instant) {
        match promoted {
            Ok(promotion) => self.report_promotion(promotion, now),
            Err(error) => self.report_error(&error, now),
        }
    }

    fn report_promotion(&mut self, promotion: Promotion, now: Instant) {
        self.errors = 0;
        self.has_refusal.store(promotion.refusal.is_some(), Relaxed);
        match promotion.refusal {
            Some(refusal) => self.log.record_failure(now, refusal.kind().as_str(), &refusal.to_string()),
            None => self.log.record_success(now),
        };

        if promotion.events > 0 {
            tracing::debug!(events = promotion.events, "promoted scheduled events");
        }
    }

    fn report_error(&mut self, error: &StoreError, now: Instant) {
        self.errors = self.errors.saturating_add(1);

        // The routes report database outages, so this task does not repeat that. It logs an outage only if it lasts and
        // no route has noticed it.
        let is_left_to_routes = error.kind() == StoreErrorKind::Unavailable
            && (self.errors < ERRORS_BEFORE_LOGGING || self.any_route_has_store_error());
        if is_left_to_routes {
            tracing::debug!(%error, "cannot promote scheduled events");
        } else {
            self.log.record_failure(now, error.kind().as_str(), &error.to_string());
        }
    }

    fn any_route_has_store_error(&self) -> bool {
        self.routes.iter().any(|route| route.borrow().store_error.is_some())
    }
}

/// Returns the delay after a poll that `took` this long. `regular` is the time until the next regular poll.
fn delay_after(promoted: &Result<Promotion, StoreError>, regular: Duration, took: Duration) -> Duration {
    match promoted {
        Ok(Promotion { more: true, refusal: Some(_), .. }) => AFTER_REFUSALS,
        Ok(Promotion { more: true, .. }) => Duration::ZERO,
        Err(_) | Ok(Promotion { refusal: Some(_), .. }) => regular.max(AFTER_ERROR),
        Ok(Promotion { events: 0, .. }) => regular.max(took.saturating_mul(SLOW_POLL_FACTOR).min(AFTER_ERROR)),
        Ok(_) => regular,
    }
}
