//! The shared status of a process that serves many outboxes.
//!
//! The supervisor and the background jobs record what they learn on the [`Board`], which logs the changes. Health
//! checks, problems and metrics are derived from it. The board does no I/O, and is kept behind one mutex.
//!
//! - An outbox with an invalid name or settings is never served. One whose probe or relay has an error is served, but
//!   failing.
//! - An outbox's relay runs only while there is work, and needs leases to deliver. The outbox is `Waiting` until it has
//!   them, and `Elsewhere` if a probe finds that another process has them.
//!
//! The relays of all outboxes have the same routes, in the same order, so a route is identified by its index.
//! `poll_interval` is the shortest time between two probes of an outbox.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use outbox_core::Publisher;
use outbox_pg::layout::Layout;
use outbox_pg::outboxes::{Backlog, Budget, Database, Notice};
use outbox_pg::{PgConfig, SchemaName};
use tokio::time::Instant;

use super::checks::{DestinationCheck, ListerState, RouteState, Transition};
use super::entry::{Entry, Inspection};
use super::removed::Removed;
use super::route_view::RouteView;
use super::shortage::Shortage;
#[cfg(feature = "admin")]
use super::status::RouteReadiness;
use super::status::{OutboxState, OutboxStatus};
use crate::metrics::RetentionFigures;
use crate::outboxes::discovery::Lister;
use crate::outboxes::id::OutboxId;
use crate::outboxes::relay_status::{self, has_fault, is_owner};
use crate::problems::Component as _;
use crate::problems::destinations::DestinationWatch;
use crate::problems::state::ProcessState;
use crate::problems::{Code, Problem, rules};
use crate::telemetry::{LogLimit, MESSAGES_PER_PERIOD};
use crate::{RelayHealth, RouteHealth};

/// An outbox's counts are too old to trust after this many probe intervals, plus [`STALE_MARGIN`].
const STALE_AFTER_PROBES: u32 = 2;
const STALE_MARGIN: Duration = Duration::from_secs(60);

/// With few outboxes, the time between two probes of an outbox is at most this many times `poll_interval`.
const MAX_POLL_INTERVALS_PER_PROBE: u32 = 2;

/// With many outboxes, each is probed less often: the interval is at least this much times their number.
const PROBE_PACE: Duration = Duration::from_millis(10);

/// Returns the age at which an outbox's event counts are too old to trust, in a process with this many outboxes.
fn stale_after(poll_interval: Duration, outboxes: usize) -> Duration {
    let outboxes = u32::try_from(outboxes).unwrap_or(u32::MAX);
    let interval_with_few = MAX_POLL_INTERVALS_PER_PROBE * poll_interval;
    let interval_with_many = PROBE_PACE * outboxes;

    STALE_AFTER_PROBES * interval_with_few.max(interval_with_many) + STALE_MARGIN
}

/// What the process knows about its outboxes, discoveries and destinations.
#[derive(Debug)]
pub(in crate::outboxes) struct Board {
    /// The outboxes that are served.
    entries: HashMap<OutboxId, Entry>,
    /// The names of the invalid outboxes, each with the reason.
    invalid: BTreeMap<String, String>,
    /// The relays that are running, by their outbox.
    running: HashMap<OutboxId, RelayHealth>,
    routes: Vec<RouteState>,
    listers: Vec<ListerState>,
    /// The name that all relays of this process have in `outbox-relay status`.
    relay_name: String,
    poll_interval: Duration,
    /// When the supervisor's loop last ran.
    heartbeat: Option<Instant>,
    /// Whether the process has too few database connections.
    connection_shortage: Shortage,
    /// Whether any destination is nearly full or unsafe.
    destination_watch: Arc<DestinationWatch>,
    /// Limits the warnings about invalid outboxes.
    invalid_log_limit: LogLimit,
    /// The outboxes that are no longer served, and may still have events.
    pub(in crate::outboxes) removed: Removed,
    /// Whether a task that watches a database for work has failed.
    has_watcher_crashed: bool,
    /// The metrics of the job that deletes old history and dead letters. `None` until it has run.
    pub(in crate::outboxes) retention: Option<RetentionFigures>,
}

impl Board {
    pub(in crate::outboxes) fn new<'a>(
        relay_name: &str,
        route_names: impl Iterator<Item = &'a str>,
        listers: &[Lister],
        poll_interval: Duration,
    ) -> Self {
        Self {
            entries: HashMap::new(),
            invalid: BTreeMap::new(),
            running: HashMap::new(),
            routes: route_names.map(RouteState::new).collect(),
            listers: listers.iter().map(ListerState::new).collect(),
            relay_name: relay_name.to_owned(),
            poll_interval,
            heartbeat: None,
            connection_shortage: Shortage::default(),
            destination_watch: DestinationWatch::new([]),
            invalid_log_limit: LogLimit::new(MESSAGES_PER_PERIOD),
            removed: Removed::new(),
            has_watcher_crashed: false,
            retention: None,
        }
    }

    pub(in crate::outboxes) fn set_destination_watch(&mut self, watch: Arc<DestinationWatch>) {
        self.destination_watch = watch;
    }

    /// Includes the statistics of a publisher's destinations in the metrics of the route at `index`.
    pub(in crate::outboxes) fn register_destination_stats(&self, index: usize, publisher: &dyn Publisher) {
        self.routes[index].register_destination_stats(publisher);
    }
}

// Recording what the tasks learn.
impl Board {
    pub(in crate::outboxes) const fn record_watcher_crash(&mut self) {
        self.has_watcher_crashed = true;
    }

    /// Records that the supervisor's loop has run.
    pub(in crate::outboxes) fn record_heartbeat(&mut self) {
        self.heartbeat = Some(Instant::now());
    }

    /// Warns if the `budget`, which limits the process's connections, has become too small for this many databases.
    pub(in crate::outboxes) fn check_connection_shortage(&mut self, budget: &Budget, databases: usize) {
        let now = Instant::now();
        let new_problem = self.connection_shortage.observe(budget.evictions(), budget.size(), databases, now);
        if let Some(problem) = new_problem {
            tracing::warn!(cause = problem.cause, "too few connections");
        }
    }

    pub(in crate::outboxes) fn add(&mut self, id: OutboxId, name: &Arc<str>, database: &Database, schema: &SchemaName) {
        self.entries.insert(id, Entry::new(Arc::clone(name), database.clone(), schema.clone()));
    }

    pub(in crate::outboxes) fn remove(&mut self, id: OutboxId) {
        if let Some(Entry { name, database, schema, .. }) = self.entries.remove(&id) {
            self.removed.add(id, name, database.config(&schema), Instant::now());
        }
    }

    /// Replaces the list of invalid outboxes, given as names and reasons.
    pub(in crate::outboxes) fn set_invalid(&mut self, invalid: Vec<(String, String)>) {
        for (outbox, error) in &invalid {
            let is_new = self.invalid.get(outbox) != Some(error);
            if is_new && self.invalid_log_limit.permit(Instant::now()) {
                tracing::warn!(outbox, error, "the outbox cannot be served");
            }
        }

        self.invalid = invalid.into_iter().collect();
    }

    /// Records how many outboxes the discovery at `index` has listed, or why it has failed.
    pub(in crate::outboxes) fn record_listing(&mut self, index: usize, listed: Result<usize, String>) {
        match self.listers[index].record_listing(listed) {
            Transition::Failed(error) => tracing::warn!(error, "discovery failed; keeping the previous outboxes"),
            Transition::Recovered => tracing::info!("discovery has recovered"),
            Transition::Unchanged => {}
        }
    }

    /// Records the result of checking the destination of the route at `index`.
    pub(in crate::outboxes) fn record_destination_check(&mut self, index: usize, check: DestinationCheck) {
        let route = &mut self.routes[index];

        match route.record_check(check) {
            Transition::Failed(error) => tracing::warn!(route = route.name(), error, "the destination is unavailable"),
            Transition::Recovered => tracing::info!(route = route.name(), "the destination has recovered"),
            Transition::Unchanged => {}
        }
    }

    /// Records what the watcher of a database has learned about one of its outboxes.
    pub(in crate::outboxes) fn record_notice(&mut self, id: OutboxId, notice: Notice) {
        let Some(entry) = self.entries.get_mut(&id) else { return };

        match notice {
            // The supervisor reacts by starting a relay, and then calls `record_relay_started`.
            Notice::Ready => {}
            Notice::Failed(cause) => entry.probe_error = Some(cause),
            Notice::Seen { backlog, is_leased } => {
                entry.on_seen(backlog, is_leased);
                entry.probe_error = None;
            }
        }
    }

    pub(in crate::outboxes) fn record_inspection(&mut self, id: OutboxId, inspection: Inspection) {
        if let Some(entry) = self.entries.get_mut(&id) {
            entry.on_inspected(inspection);
        }
    }

    pub(in crate::outboxes) fn set_layout(&mut self, id: OutboxId, layout: Layout) {
        if let Some(entry) = self.entries.get_mut(&id) {
            entry.layout = layout;
        }
    }

    pub(in crate::outboxes) fn record_relay_started(&mut self, id: OutboxId, health: RelayHealth) {
        if let Some(entry) = self.entries.get_mut(&id) {
            entry.state = OutboxState::Running;
        }

        self.running.insert(id, health);
    }

    /// Records that an outbox's relay has stopped. `failure` is set if it has failed, or could not start.
    pub(in crate::outboxes) fn record_relay_stopped(&mut self, id: OutboxId, failure: Option<String>) {
        if let Some(relay) = self.running.remove(&id) {
            // Keep the relay's counts, so that the routes' totals never decrease.
            for (route, stopped) in self.routes.iter().zip(relay.routes()) {
                route.add_final_counts(stopped);
            }
        }

        if let Some(entry) = self.entries.get_mut(&id) {
            entry.state = OutboxState::Sleeping;
            entry.relay_error = failure;
        }
    }
}

// Questions that the supervisor and the background jobs ask.
impl Board {
    /// Returns the outboxes whose last probe succeeded.
    pub(in crate::outboxes) fn readable_outboxes(&self) -> HashMap<OutboxId, ReadableOutbox> {
        self.entries
            .iter()
            .filter(|(_, entry)| entry.is_readable())
            .map(|(id, entry)| (*id, ReadableOutbox::new(entry)))
            .collect()
    }

    /// Returns the readable outboxes whose events are late.
    pub(in crate::outboxes) fn late_outboxes(&self) -> HashMap<OutboxId, ReadableOutbox> {
        self.entries
            .iter()
            .filter(|(_, entry)| entry.is_readable() && entry.has_late_events())
            .map(|(id, entry)| (*id, ReadableOutbox::new(entry)))
            .collect()
    }

    pub(super) fn config(&self, name: &str) -> Option<PgConfig> {
        self.entries.values().find(|entry| &*entry.name == name).map(Entry::config)
    }

    /// Returns the settings of the outbox that has replaced a removed one. That is the outbox in the same database and
    /// schema, or else the one with the same name.
    pub(in crate::outboxes) fn config_of_successor(&self, name: &str, former: &PgConfig) -> Option<PgConfig> {
        let in_same_place = self
            .entries
            .values()
            .filter(|entry| entry.schema == former.schema)
            .map(Entry::config)
            .find(|config| Database::key(config) == Database::key(former));

        in_same_place.or_else(|| self.config(name))
    }

    /// Whether no destination is known to fail for this process.
    pub(in crate::outboxes) fn can_deliver(&self) -> bool {
        if self.routes.iter().any(RouteState::is_failing) {
            return false;
        }

        !self.running.values().flat_map(RelayHealth::routes).any(has_fault)
    }

    /// Whether each route's destination has been checked since the process started.
    pub(in crate::outboxes) fn has_checked_destinations(&self) -> bool {
        self.routes.iter().all(RouteState::is_checked)
    }
}

// Health checks, problems and metrics.
impl Board {
    pub(super) fn is_live(&self, stuck_after: Duration) -> bool {
        !self.has_watcher_crashed && self.heartbeat.is_none_or(|beat| beat.elapsed() < stuck_after)
    }

    pub(super) fn is_discovery_healthy(&self) -> bool {
        self.listers.iter().all(|lister| lister.error.is_none())
    }

    /// Returns why the process is not ready: a discovery or a destination fails, or every outbox does.
    pub(super) fn unready_reason(&self) -> Option<String> {
        if let Some(problem) = self.lister_problems().find(Problem::prevents_readiness) {
            return Some(format!("discovery: {}", problem.cause));
        }

        for route in self.route_views() {
            if let Some(problem) = route.problem().filter(Problem::prevents_readiness) {
                return Some(format!("route `{}`: destination: {}", route.state.name(), problem.cause));
            }
        }

        self.example_if_all_outboxes_fail().map(|example| format!("every outbox is failing; one of them: {example}"))
    }

    /// Returns the error of one outbox, if there are outboxes and all of them are failing or invalid.
    fn example_if_all_outboxes_fail(&self) -> Option<String> {
        if self.entries.is_empty() {
            return self.invalid.values().next().cloned();
        }

        // This stops at the first outbox that works.
        let failures: Option<Vec<String>> =
            self.entries.iter().map(|(id, entry)| self.failure_of(*id, entry)).collect();
        failures?.into_iter().next()
    }

    /// Returns why an outbox is failing: the error on its entry, or else that of its running relay. Readiness depends
    /// only on this, and not on the outbox's other problems, such as dead letters.
    fn failure_of(&self, id: OutboxId, entry: &Entry) -> Option<String> {
        if let Some(problem) = self.probe_or_exit_error(id, entry) {
            return Some(problem.cause);
        }
        self.running.get(&id).and_then(relay_status::problem)
    }

    /// Returns the error of the outbox's last probe. Failing that, and while the outbox has no running relay, returns
    /// the error with which its last relay has stopped.
    fn probe_or_exit_error(&self, id: OutboxId, entry: &Entry) -> Option<Problem> {
        if let Some(cause) = &entry.probe_error {
            return Some(Problem::new(Code::DatabaseError, cause));
        }
        if self.running.contains_key(&id) {
            return None;
        }
        entry.relay_error.as_ref().map(|cause| Problem::new(Code::NoRelay, cause))
    }

    #[cfg(feature = "admin")]
    pub(super) fn route_readiness(&self) -> Vec<RouteReadiness> {
        self.route_views()
            .map(|route| {
                let reason = route.problem().map(|problem| problem.cause);
                RouteReadiness { route: route.state.name().to_owned(), ready: reason.is_none(), reason }
            })
            .collect()
    }

    /// Returns each route's metrics, summed over the outboxes.
    pub(super) fn totals(&self) -> Vec<RouteHealth> {
        self.route_views().map(|route| route.total()).collect()
    }

    fn route_views(&self) -> impl Iterator<Item = RouteView<'_>> {
        let has_peer_process = self.entries.values().any(|entry| entry.state == OutboxState::Elsewhere);

        self.routes.iter().enumerate().map(move |(index, state)| RouteView {
            state,
            running: self.running.values().filter_map(|relay| relay.routes().get(index)).collect(),
            relay_name: &self.relay_name,
            has_peer_process,
        })
    }

    fn lister_problems(&self) -> impl Iterator<Item = Problem> {
        self.listers.iter().filter_map(ListerState::problem)
    }

    /// Returns the problems that belong to no served outbox, the most urgent first.
    pub(super) fn shared_problems(&self) -> Vec<Problem> {
        let mut problems: Vec<Problem> = self.lister_problems().collect();
        problems.extend(self.route_views().filter_map(|route| route.problem()));
        problems.extend(self.connection_shortage.problem());
        problems.extend(self.removed.problems());
        problems.extend(self.destination_watch.problems());

        mark_unchecked_as_unknown(&mut problems);
        rules::sort(&mut problems);
        problems
    }

    /// Returns the status of every outbox, including the invalid ones.
    pub(super) fn statuses(&self) -> Vec<OutboxStatus> {
        let stale_after = stale_after(self.poll_interval, self.entries.len());
        let mut statuses = Vec::new();

        for (id, entry) in &self.entries {
            let awaits_leases = self.running.get(id).is_some_and(|relay| !is_owner(relay));
            let state = if awaits_leases { OutboxState::Waiting } else { entry.state };

            // The status lists all problems, and also gives the failure that readiness depends on.
            let problems = entry.problems(self.process_state(*id, entry), stale_after);
            statuses.push(OutboxStatus::new(&entry.name, state, entry.backlog, self.failure_of(*id, entry), problems));
        }

        // An invalid name or setting is the fault of the discovery that has listed it.
        for (name, cause) in &self.invalid {
            let failure = Some(cause.clone());
            let problems = vec![Problem::new(Code::DiscoveryFailing, cause)];
            statuses.push(OutboxStatus::new(name, OutboxState::Failing, Backlog::default(), failure, problems));
        }

        statuses
    }

    #[cfg(feature = "admin")]
    pub(super) fn process_state_by_name(&self, name: &str) -> ProcessState {
        match self.entries.iter().find(|(_, entry)| &*entry.name == name) {
            Some((id, entry)) => self.process_state(*id, entry),
            None => ProcessState::default(),
        }
    }

    /// Returns what only this process knows about an outbox: the status of its relay, and any recorded failure.
    fn process_state(&self, id: OutboxId, entry: &Entry) -> ProcessState {
        let mut state = match self.running.get(&id) {
            Some(relay) => ProcessState::of(&self.relay_name, relay),
            None => ProcessState::default(),
        };
        state.problems.extend(self.probe_or_exit_error(id, entry));
        state
    }
}

/// A discovery or destination that has yet to be checked has a placeholder problem, whose code makes the process
/// unready. It is not known to fail, so a list of problems shows it with `Stale`, the code for "health is unknown".
fn mark_unchecked_as_unknown(problems: &mut [Problem]) {
    for problem in problems {
        if problem.is_placeholder {
            problem.code = Code::Stale;
        }
    }
}

/// What a background job needs to query an outbox, without holding the board's lock.
pub(in crate::outboxes) struct ReadableOutbox {
    pub(in crate::outboxes) name: Arc<str>,
    pub(in crate::outboxes) database: Database,
    pub(in crate::outboxes) schema: SchemaName,
}

impl ReadableOutbox {
    fn new(entry: &Entry) -> Self {
        Self { name: Arc::clone(&entry.name), database: entry.database.clone(), schema: entry.schema.clone() }
    }
}
