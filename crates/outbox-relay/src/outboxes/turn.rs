//! Runs an ordinary relay on one outbox until it is idle or told to stop.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use outbox_core::Publisher;
use outbox_pg::SchemaName;
use outbox_pg::outboxes::{Database, Turn};
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

use super::schedule::End;
use crate::engine::IdleWatch;
use crate::telemetry::UNREACHED;
use crate::{DestinationState, Relay, RelayHealth, Rest, RouteConfig, RouteHealth};

/// How long an idle turn goes on, because starting another costs as much as about 30 empty reads. It exceeds the delay
/// before an ambiguous failure is retried, which only the running relay remembers.
const LINGER: Duration = Duration::from_millis(1_500);

/// The longest interval between the reads of an idle turn. Producers do not notify while it runs.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// What all turns have in common.
#[derive(Debug)]
pub(super) struct Turns {
    pub(super) relay_name: String,
    pub(super) routes: Vec<(RouteConfig, Arc<dyn Publisher>)>,
    pub(super) keeps_history: bool,
    /// Lets only one outbox at a time test whether an event crashes the process.
    isolation_lock: Arc<Mutex<()>>,
}

/// A handle to a running turn.
#[derive(Debug)]
pub(super) struct Handle {
    pub(super) stop: CancellationToken,
    pub(super) idle: IdleWatch,
    pub(super) health: RelayHealth,
}

/// How a turn ended, and the problem that it had at that time.
pub(super) type Outcome = (End, Option<String>);

impl Turns {
    pub(super) fn new(relay_name: &str) -> Self {
        Self {
            relay_name: relay_name.to_owned(),
            routes: Vec::new(),
            keeps_history: false,
            isolation_lock: Arc::default(),
        }
    }

    /// Returns a handle and the task to spawn. Fails only for routes that were not validated.
    pub(super) fn start(
        &self,
        name: &Arc<str>,
        database: &Database,
        schema: &SchemaName,
        turn: Turn,
    ) -> Result<(Handle, impl Future<Output = Outcome> + use<>), String> {
        let store = database.store(schema, turn, &self.relay_name);
        let mut relay = Relay::builder(Arc::new(if self.keeps_history { store.with_history() } else { store }));
        for (config, publisher) in &self.routes {
            let poll_interval = config.poll_interval.min(MAX_POLL_INTERVAL);
            relay = relay.route(config.clone().with_poll_interval(poll_interval), Arc::clone(publisher));
        }
        let relay = relay.build_turn(name, &self.isolation_lock);
        let (relay, idle) = relay.map_err(|errors| errors.to_string())?;
        let (stop, health) = (CancellationToken::new(), relay.health());
        let handle = Handle { stop: stop.clone(), idle: idle.clone(), health };
        Ok((handle, run(relay, idle, stop).instrument(tracing::error_span!("outbox", outbox = &**name))))
    }
}

async fn run(relay: Relay, mut idle: IdleWatch, stop: CancellationToken) -> Outcome {
    let (health, mut outcome) = (relay.health(), (End::Stalled, None));
    let until = async {
        let lingered = stop.run_until_cancelled(finished(&mut idle, &health)).await;
        // An event whose failure used no attempt looks like one that waits for its retry, but needs another turn.
        let has_failures = health.routes().iter().any(|route| !route.counters().recorded.failures().is_empty());
        let end = match lingered.or(idle.rest().filter(|_| !has_failures)) {
            Some(Rest::Idle) => End::Complete,
            Some(_) => End::Shared,
            None => End::Stalled,
        };
        outcome = (end, problem(&health));
    };
    match Box::pin(relay.run_turn(until)).await {
        Ok(()) if outcome.0 == End::Stalled && published(&health) > 0 => (End::Interrupted, outcome.1),
        Ok(()) => outcome,
        Err(error) => (End::Stalled, Some(error.to_string())),
    }
}

/// Waits until the turn has lingered and can reach its database. Otherwise it could not release its lease, and the
/// outbox would stand still until that expired.
async fn finished(idle: &mut IdleWatch, health: &RelayHealth) -> Rest {
    loop {
        let rest = idle.lingered(LINGER).await;
        if health.routes().iter().all(|route| route.status().store_error.is_none()) {
            return rest;
        }
        tokio::time::sleep(MAX_POLL_INTERVAL).await;
    }
}

pub(super) fn published(relay: &RelayHealth) -> u64 {
    relay.routes().iter().map(|route| route.counters().published.load(Relaxed)).sum()
}

/// Returns why a turn cannot deliver some of its events. Having just started is not a problem.
pub(super) fn problem(relay: &RelayHealth) -> Option<String> {
    let of_route = |route: &RouteHealth| {
        let status = route.status();
        let is_starting = match &status.store_error {
            Some(error) => error == UNREACHED,
            None => status.destination == DestinationState::Unknown,
        };
        let standby =
            status.standby.as_ref().map(|difference| format!("other relays have different routes: {difference}"));
        let reason = standby.or_else(|| status.not_ready().filter(|_| !is_starting && !status.ended))?;
        Some(format!("route `{}`: {reason}", route.name()))
    };
    relay.routes().iter().find_map(of_route)
}
