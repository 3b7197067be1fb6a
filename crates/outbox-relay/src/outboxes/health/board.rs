//! Records what is known about each outbox, source and destination, and logs changes.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use outbox_core::Publisher;
use outbox_pg::outboxes::{Backlog, Database, Notice};
use outbox_pg::{PgConfig, SchemaName};
use tokio::time::Instant;

use crate::metrics::RetentionFigures;
use crate::outboxes::awake::{self, End, Id};
use crate::telemetry::{LINES, LogLimit, Reporter};
use crate::{RelayHealth, RouteHealth};

const NOT_CHECKED: &str = "not checked yet";

/// What a relay is doing with an outbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum OutboxState {
    /// It has not been read yet.
    Starting,
    /// It has nothing that can be published now.
    Sleeping,
    /// It has work, and waits for its leases.
    Waiting,
    /// It has had work recently, and this process owns it.
    Running,
    /// Another process owns it.
    Elsewhere,
    /// It cannot be read, or some of its events cannot be delivered.
    Failing,
}

impl OutboxState {
    pub(crate) const ALL: [Self; 6] =
        [Self::Starting, Self::Sleeping, Self::Waiting, Self::Running, Self::Elsewhere, Self::Failing];

    /// Returns the stable, lowercase name used in metrics and the API.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Sleeping => "sleeping",
            Self::Waiting => "waiting",
            Self::Running => "running",
            Self::Elsewhere => "elsewhere",
            Self::Failing => "failing",
        }
    }
}

/// A snapshot of one outbox.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct OutboxStatus {
    /// The outbox's name.
    pub name: String,
    /// What the relay is doing with it.
    pub state: OutboxState,
    /// Its event counts, which can be several seconds old.
    pub backlog: Backlog,
    /// Why it is failing.
    pub problem: Option<String>,
}

#[derive(Debug)]
struct Entry {
    name: Arc<str>,
    database: Database,
    schema: SchemaName,
    state: OutboxState,
    backlog: Backlog,
    unreadable: Option<String>,
    /// The reason why its last relay failed.
    undeliverable: Option<String>,
}

#[derive(Debug)]
struct Route {
    /// The counters of all relays that have stopped.
    ended: RouteHealth,
    problem: Option<String>,
    /// It is paused on every outbox, so its problem does not affect readiness.
    is_paused: bool,
}

#[derive(Debug)]
pub(in crate::outboxes) struct Board {
    entries: HashMap<Id, Entry>,
    /// Outboxes that are not served because of their names or settings.
    invalid: BTreeMap<String, String>,
    relays: HashMap<Id, RelayHealth>,
    routes: Vec<Route>,
    /// The current error of each source.
    discovery: Vec<Option<String>>,
    heartbeat: Option<Instant>,
    log: LogLimit,
    pub(in crate::outboxes) has_crashed: bool,
    pub(in crate::outboxes) retention: Option<RetentionFigures>,
}

impl Board {
    pub(super) fn new<'a>(routes: impl Iterator<Item = &'a str>, sources: usize) -> Self {
        let route = |name| Route {
            ended: Reporter::new(name).health(),
            problem: Some(NOT_CHECKED.to_owned()),
            is_paused: false,
        };
        Self {
            entries: HashMap::new(),
            invalid: BTreeMap::new(),
            relays: HashMap::new(),
            routes: routes.map(route).collect(),
            discovery: vec![Some(NOT_CHECKED.to_owned()); sources],
            heartbeat: None,
            log: LogLimit::new(LINES),
            has_crashed: false,
            retention: None,
        }
    }

    pub(in crate::outboxes) fn beat(&mut self) {
        self.heartbeat = Some(Instant::now());
    }

    pub(in crate::outboxes) fn add(&mut self, id: Id, name: &Arc<str>, database: &Database, schema: &SchemaName) {
        let (name, database, schema) = (Arc::clone(name), database.clone(), schema.clone());
        let (state, backlog) = (OutboxState::Starting, Backlog::default());
        self.entries
            .insert(id, Entry { name, database, schema, state, backlog, unreadable: None, undeliverable: None });
    }

    pub(in crate::outboxes) fn remove(&mut self, id: Id) {
        self.entries.remove(&id);
    }

    pub(in crate::outboxes) fn set_invalid(&mut self, invalid: Vec<(String, String)>) {
        for (outbox, error) in invalid.iter().filter(|(name, problem)| self.invalid.get(name) != Some(problem)) {
            if self.log.permit(Instant::now()) {
                tracing::warn!(outbox, error, "the outbox cannot be served");
            }
        }
        self.invalid = invalid.into_iter().collect();
    }

    pub(in crate::outboxes) fn set_discovery(&mut self, source: usize, problem: Option<String>) {
        match change(&mut self.discovery[source], problem) {
            Some(Some(error)) => tracing::warn!(error, "discovery failed; keeping the previous outboxes"),
            Some(None) => tracing::info!("discovery has recovered"),
            None => {}
        }
    }

    /// Includes the statistics of a fan-out's destinations in the route's metrics.
    pub(in crate::outboxes) fn watch_destinations(&self, route: usize, publisher: &dyn Publisher) {
        self.routes[route].ended.counters().recorded.watch_destinations(&publisher.destination_stats());
    }

    pub(in crate::outboxes) fn set_destination(&mut self, route: usize, problem: Option<String>, is_paused: bool) {
        self.routes[route].is_paused = is_paused;
        let Route { ended, problem: current, .. } = &mut self.routes[route];
        match change(current, problem) {
            Some(Some(error)) => tracing::warn!(route = ended.name(), error, "the destination is unavailable"),
            Some(None) => tracing::info!(route = ended.name(), "the destination has recovered"),
            None => {}
        }
    }

    pub(in crate::outboxes) fn on_notice(&mut self, id: Id, notice: Notice) {
        let Some(entry) = self.entries.get_mut(&id) else { return };
        let problem = match notice {
            Notice::Ready => return,
            Notice::Failed(problem) => Some(problem),
            Notice::Seen { backlog, is_leased } => {
                entry.backlog = backlog;
                if entry.state != OutboxState::Running {
                    entry.state = if is_leased { OutboxState::Elsewhere } else { OutboxState::Sleeping };
                }
                entry.undeliverable.take_if(|_| backlog.pending == 0 || entry.state == OutboxState::Elsewhere);
                None
            }
        };
        match change(&mut entry.unreadable, problem).filter(|_| self.log.permit(Instant::now())) {
            Some(Some(error)) => tracing::warn!(outbox = &*entry.name, error, "the outbox cannot be read; retrying"),
            Some(None) => tracing::info!(outbox = &*entry.name, "the outbox has recovered"),
            None => {}
        }
    }

    pub(in crate::outboxes) fn on_started(&mut self, id: Id, health: RelayHealth) {
        self.entries.entry(id).and_modify(|entry| entry.state = OutboxState::Running);
        self.relays.insert(id, health);
    }

    pub(in crate::outboxes) fn on_ended(&mut self, id: Id, end: End) {
        for (route, ended) in self.routes.iter().zip(self.relays.remove(&id).iter().flat_map(RelayHealth::routes)) {
            route.ended.counters().absorb(ended.counters());
        }
        if let Some(entry) = self.entries.get_mut(&id) {
            let problem = if let End::Failed(problem) = end { Some(problem) } else { None };
            (entry.state, entry.undeliverable) = (OutboxState::Sleeping, problem);
        }
    }

    /// Returns the outboxes whose last probe succeeded.
    pub(in crate::outboxes) fn readable(&self) -> HashMap<Id, (Arc<str>, Database, SchemaName)> {
        let is_readable = |entry: &Entry| entry.unreadable.is_none() && entry.state != OutboxState::Starting;
        self.entries
            .iter()
            .filter(|(_, entry)| is_readable(entry))
            .map(|(id, entry)| (*id, (Arc::clone(&entry.name), entry.database.clone(), entry.schema.clone())))
            .collect()
    }

    pub(super) fn config(&self, name: &str) -> Option<PgConfig> {
        self.entries.values().find(|entry| &*entry.name == name).map(|entry| entry.database.config(&entry.schema))
    }

    pub(super) fn is_live(&self, stuck_after: Duration) -> bool {
        !self.has_crashed && self.heartbeat.is_none_or(|beat| beat.elapsed() < stuck_after)
    }

    pub(super) fn is_discovering(&self) -> bool {
        self.discovery.iter().all(Option::is_none)
    }

    pub(super) fn problem(&self) -> Option<String> {
        if let Some(problem) = self.discovery.iter().flatten().next() {
            return Some(format!("discovery: {problem}"));
        }
        if let Some((route, problem)) =
            self.destinations().into_iter().find_map(|(route, problem)| Some((route, problem?)))
        {
            return Some(format!("route `{route}`: destination: {problem}"));
        }
        let served = self.entries.iter().map(|(id, entry)| self.problem_of(*id, entry));
        let mut problems = served.chain(self.invalid.values().cloned().map(Some));
        let first = problems.next()??;
        problems.all(|problem| problem.is_some()).then(|| format!("every outbox is failing; one of them: {first}"))
    }

    pub(super) fn destinations(&self) -> Vec<(String, Option<String>)> {
        let problem = |route: &Route| route.problem.clone().filter(|_| !route.is_paused);
        self.routes.iter().map(|route| (route.ended.name().to_owned(), problem(route))).collect()
    }

    pub(super) fn statuses(&self) -> Vec<OutboxStatus> {
        let status = |name: &str, state, backlog, problem: Option<String>| OutboxStatus {
            name: name.to_owned(),
            state: if problem.is_some() { OutboxState::Failing } else { state },
            backlog,
            problem,
        };
        let served = self.entries.iter().map(|(id, entry)| {
            let is_waiting = self.relays.get(id).is_some_and(|relay| !awake::is_owner(relay));
            let state = if is_waiting { OutboxState::Waiting } else { entry.state };
            status(&entry.name, state, entry.backlog, self.problem_of(*id, entry))
        });
        let invalid = self
            .invalid
            .iter()
            .map(|(name, problem)| status(name, OutboxState::Failing, Backlog::default(), Some(problem.clone())));
        served.chain(invalid).collect()
    }

    /// Sums each route's counters over all relays so far, and its gauges over the running ones.
    pub(super) fn totals(&self) -> Vec<RouteHealth> {
        let total = |(index, route): (usize, &Route)| {
            let total = Reporter::new(route.ended.name()).health();
            total.counters().absorb(route.ended.counters());
            total.counters().recorded.watch_destinations(route.ended.counters().recorded.destinations());
            total.gauges().breaker.store(if route.problem.is_some() { 2 } else { 0 }, Relaxed);
            for running in self.relays.values().filter_map(|relay| relay.routes().get(index)) {
                total.counters().absorb(running.counters());
                total.gauges().absorb(running.gauges());
            }
            total
        };
        self.routes.iter().enumerate().map(total).collect()
    }

    fn problem_of(&self, id: Id, entry: &Entry) -> Option<String> {
        let undeliverable = || self.relays.get(&id).map_or_else(|| entry.undeliverable.clone(), awake::problem);
        entry.unreadable.clone().or_else(undeliverable)
    }
}

/// Stores a problem, and returns it if it is the start or the end of a failure.
fn change(current: &mut Option<String>, problem: Option<String>) -> Option<Option<String>> {
    let was_failing = current.as_deref().is_some_and(|current| current != NOT_CHECKED);
    current.clone_from(&problem);
    (was_failing != problem.is_some()).then_some(problem)
}
