//! Builds and runs the relay of one outbox among many.
//!
//! The supervisor calls [`RelayFactory::build`] and spawns the returned future. That future runs an ordinary relay, and
//! beside it a `Monitor`, which decides when the relay stops.
//!
//! The database's watcher passes commits on to an outbox's relay through a `Bell`.

use std::sync::Arc;
use std::time::Duration;

use outbox_core::Publisher;
use outbox_pg::outboxes::{Bell, Database};
use outbox_pg::unstable::{Candidate, Load, Usage};
use outbox_pg::{PgStore, SchemaName};
use tokio::sync::{Mutex, Semaphore};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

use super::defaults;
use super::monitor::{Monitor, StartReason, StopReason};
use crate::engine::SharedRoute;
use crate::{Relay, RelayHealth, RouteConfig};

/// How many relays may acquire their leases at once. More would delay the database calls of those that already run.
const MAX_STARTING: usize = 4;

/// How long a process that cannot deliver lets the others take an outbox first.
const HEAD_START: Duration = Duration::from_secs(1);

/// The longest interval that a route asks for when it must poll for new events. While many routes poll, the bell makes
/// them all wait longer than they ask for.
const MAX_REQUESTED_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The lower limit on the interval at which a route checks whether an operator has changed its waiting events.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// Builds the relay of each outbox that wakes, from the settings and the state that all these relays share.
#[derive(Debug)]
pub(super) struct RelayFactory {
    /// The relays' label in `outbox-relay status`.
    pub(super) name: String,
    routes: Vec<RouteTemplate>,
    pub(super) keeps_history: bool,
    pub(super) sleep_after: Duration,
    /// Counts the busy outboxes of this process. Each relay reports its own outbox through a `Candidate`.
    load: Load,
    /// Lets only one outbox at a time test whether an event crashes the process.
    isolation_lock: Arc<Mutex<()>>,
    /// Lets only [`MAX_STARTING`] relays start at once.
    starting: Arc<Semaphore>,
}

impl RelayFactory {
    pub(super) fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            routes: Vec::new(),
            keeps_history: false,
            sleep_after: defaults::SLEEP_AFTER,
            load: Load::default(),
            isolation_lock: Arc::default(),
            starting: Arc::new(Semaphore::new(MAX_STARTING)),
        }
    }

    pub(super) fn add_route(&mut self, config: RouteConfig, publisher: Arc<dyn Publisher>) {
        self.routes.push(RouteTemplate { config, publisher, shared: Arc::default() });
    }

    pub(super) fn clear_routes(&mut self) {
        self.routes.clear();
    }

    pub(super) fn has_routes(&self) -> bool {
        !self.routes.is_empty()
    }

    pub(super) fn routes(&self) -> impl Iterator<Item = (&RouteConfig, &Arc<dyn Publisher>)> {
        self.routes.iter().map(|route| (&route.config, &route.publisher))
    }

    pub(super) fn busy_outbox_count(&self) -> u32 {
        self.load.busy()
    }

    /// Returns how many relays have asked another process to hand an outbox over, and have no answer yet.
    pub(super) fn pending_claim_count(&self) -> u32 {
        self.load.claims()
    }

    /// Builds the relay of an outbox. Fails only for routes that were not validated.
    pub(super) fn build(
        &self,
        outbox: WakingOutbox<'_>,
        reason: StartReason,
        stop: CancellationToken,
    ) -> Result<BuiltRelay<impl Future<Output = StopReason> + use<>>, String> {
        let candidate = self.load.candidate();
        if reason == StartReason::Claim {
            candidate.set_usage(Usage::Claimed);
        }

        let mut store = outbox.database.shared_store(outbox.schema, &self.name).with_candidate(Arc::clone(&candidate));
        if self.keeps_history {
            store = store.with_history();
        }

        let relay = self.build_relay(outbox.name, store, outbox.commit_signal)?;
        let health = relay.health();

        // A span at the error level is enabled whatever the log filter, so every message names its outbox.
        let span = tracing::error_span!("outbox", outbox = &**outbox.name);
        let running = run(relay, Arc::clone(&self.starting), candidate, self.sleep_after, reason, stop);
        Ok(BuiltRelay { health, run: running.instrument(span) })
    }

    fn build_relay(&self, outbox: &Arc<str>, store: PgStore, bell: &Bell) -> Result<Relay, String> {
        let mut builder = Relay::builder(Arc::new(store));
        let mut shared_routes = Vec::new();

        for RouteTemplate { config, publisher, shared } in &self.routes {
            // A route polls for two things: new events, and operators' changes to the events that it holds. A relay
            // with one outbox does both at `poll_interval`. Here the bell times the first, and the route only the
            // second.
            let new_events_interval = config.poll_interval.min(MAX_REQUESTED_POLL_INTERVAL);
            let refresh_interval = config.poll_interval.max(MIN_REFRESH_INTERVAL);

            let wakeup = bell.route(new_events_interval);
            let config = config.clone().with_poll_interval(refresh_interval);
            builder = builder.route_with_wakeup(config, Arc::clone(publisher), wakeup);
            shared_routes.push(Arc::clone(shared));
        }

        builder
            .build_for_outbox(outbox, &self.isolation_lock, &shared_routes, bell.scheduled())
            .map_err(|errors| errors.to_string())
    }
}

/// An outbox that is about to get a relay.
#[derive(Clone, Copy)]
pub(super) struct WakingOutbox<'a> {
    pub(super) name: &'a Arc<str>,
    pub(super) database: &'a Database,
    pub(super) schema: &'a SchemaName,
    /// The database's watcher tells the relay of each commit through this.
    pub(super) commit_signal: &'a Bell,
}

/// A relay that has yet to be started.
pub(super) struct BuiltRelay<F> {
    pub(super) health: RelayHealth,
    /// The future that runs the relay.
    pub(super) run: F,
}

/// One route, which the relay of every outbox has.
#[derive(Debug)]
struct RouteTemplate {
    config: RouteConfig,
    publisher: Arc<dyn Publisher>,
    /// The state that the route shares between outboxes.
    shared: Arc<SharedRoute>,
}

/// Runs the relay until it has no reason to run, or until `stop` is cancelled.
async fn run(
    relay: Relay,
    starting: Arc<Semaphore>,
    candidate: Arc<Candidate>,
    sleep_after: Duration,
    reason: StartReason,
    stop: CancellationToken,
) -> StopReason {
    if reason == StartReason::LastResort {
        stop.run_until_cancelled(sleep(HEAD_START)).await;
    }

    // The semaphore is never closed, so only `stop` ends this wait without a permit.
    let Some(Ok(start_permit)) = stop.run_until_cancelled(starting.acquire()).await else { return StopReason::Left };

    let health = relay.health();
    let monitor = Monitor { health: &health, candidate: &candidate, start_reason: reason, sleep_after };

    // The relay shuts down when the monitor returns or `stop` is cancelled. In the latter case, this stays `None`.
    let mut stop_reason = None;
    let shutdown = async { stop_reason = stop.run_until_cancelled(monitor.run(start_permit)).await };

    // The relay's future is large, so it is boxed.
    let result = Box::pin(relay.run(shutdown)).await;

    match result {
        Ok(()) => stop_reason.unwrap_or(StopReason::Left),
        Err(error) => StopReason::Failed(error.to_string()),
    }
}
