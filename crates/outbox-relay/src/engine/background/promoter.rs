//! Scheduled events that are due: one task of the relay, whatever its routes, has the store give them their place.

use std::sync::Arc;
use std::time::Duration;

use outbox_core::{Beat, Promotion, Store, StoreError, StoreErrorKind};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::RouteConfig;
use crate::engine::task::pause;
use crate::telemetry::OutageLog;
use crate::telemetry::RouteStatus;

/// How often it is looked for them when nothing is said.
pub(crate) const INTERVAL: Duration = Duration::from_secs(2);

/// The shortest pause after an error: a server that starts is not kept busy, and a right that is missing not asked for all
/// the time.
const AFTER_ERROR: Duration = Duration::from_secs(5);

/// The pause where events were refused and more are due: each refusal is an error in the server's log.
const AFTER_REFUSALS: Duration = Duration::from_secs(1);

/// A look that takes long and finds nothing is followed by a pause of so many times its length, up to [`AFTER_ERROR`], as after
/// one that takes too long. Events that were promoted and can't be vacuumed yet, under an old snapshot, are passed by each time.
const REST: u32 = 20;

/// After so many errors in a row the routes would tell of an outage, if it were one.
const NO_OUTAGE: u32 = 3;

/// Asks the store again and again.
#[derive(Debug)]
pub(crate) struct Promoter {
    store: Arc<dyn Store>,
    interval: Duration,
    /// The route on whose behalf the database's connections are used.
    route: String,
    routes: Vec<watch::Receiver<RouteStatus>>,
    log: OutageLog,
    errors: u32,
}

impl Promoter {
    pub(crate) fn new(
        store: Arc<dyn Store>,
        interval: Duration,
        route: &str,
        routes: Vec<watch::Receiver<RouteStatus>>,
    ) -> Self {
        let interval = interval.max(RouteConfig::MIN_POLL_INTERVAL);
        let log = OutageLog::new("the table `scheduled`", route);
        Self { store, interval, route: route.to_owned(), routes, log, errors: 0 }
    }

    /// Has everything moved that is due now, but what is refused; less when asked to stop. An outage of the database is waited
    /// for; what fails otherwise is told, and keeps nobody from what is there to be sent.
    pub(crate) async fn promote_due(&mut self, shutdown: &CancellationToken) {
        while !shutdown.is_cancelled() {
            let promoted = tokio::select! {
                biased;
                () = shutdown.cancelled() => return,
                promoted = self.store.promote(&self.route) => promoted,
            };
            let next = match &promoted {
                Ok(promotion) => promotion.more.then_some(Duration::ZERO),
                Err(error) => (error.kind() == StoreErrorKind::Unavailable).then_some(AFTER_ERROR),
            };
            self.tell(promoted, Instant::now());
            let Some(rest) = next else { return };
            pause(rest, shutdown).await;
        }
    }

    /// Runs until asked to stop. What was asked for last is done or not: the store does it as a whole.
    pub(crate) async fn run(mut self, shutdown: CancellationToken) {
        let (begun, beat) = (Instant::now(), Beat::new(self.interval, fastrand::f64()));
        let mut rest = beat.pause(Duration::ZERO);
        loop {
            pause(rest, &shutdown).await;
            let asked = Instant::now();
            if !self.leads() && !shutdown.is_cancelled() {
                rest = beat.pause(asked - begun);
                continue;
            }
            let promoted = tokio::select! {
                biased;
                () = shutdown.cancelled() => return,
                promoted = self.store.promote(&self.route) => promoted,
            };
            let now = Instant::now();
            rest = match &promoted {
                Ok(Promotion { more: true, refusal: Some(_), .. }) => AFTER_REFUSALS,
                Ok(Promotion { more: true, .. }) => Duration::ZERO,
                Err(_) | Ok(Promotion { refusal: Some(_), .. }) => beat.pause(now - begun).max(AFTER_ERROR),
                Ok(Promotion { events: 0, .. }) => {
                    beat.pause(now - begun).max((now - asked).saturating_mul(REST).min(AFTER_ERROR))
                }
                _ => beat.pause(now - begun),
            };
            self.tell(promoted, now);
        }
    }

    /// One relay looks for all: the owner of the first route's first bucket. When it dies, whoever takes that over goes on.
    fn leads(&self) -> bool {
        self.routes.first().is_some_and(|route| route.borrow().leads)
    }

    fn tell(&mut self, promoted: Result<Promotion, StoreError>, now: Instant) {
        match promoted {
            Ok(Promotion { events, refusal, .. }) => {
                self.errors = 0;
                match refusal {
                    Some(refusal) => self.log.failed(now, refusal.kind().as_str(), &refusal.to_string()),
                    None => self.log.works(now),
                };
                if events > 0 {
                    tracing::debug!(events, "promoted scheduled events");
                }
            }
            Err(error) => {
                self.errors = self.errors.saturating_add(1);
                // Of an outage of the database the routes tell; here only of what fails here alone.
                let is_outage = error.kind() == StoreErrorKind::Unavailable
                    && (self.errors < NO_OUTAGE
                        || self.routes.iter().any(|route| route.borrow().store_error.is_some()));
                if is_outage {
                    tracing::debug!(%error, "cannot promote scheduled events");
                } else {
                    self.log.failed(now, error.kind().as_str(), &error.to_string());
                }
            }
        }
    }
}
