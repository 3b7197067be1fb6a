//! Builds the list of routes that operators see, with each route's backlog, pause and most urgent problem. It does no
//! I/O.
//!
//! The input is a `Routing`: the active routes, their pauses and their members. Each member stores a report with every
//! lease renewal, and a route's figures combine the reports of its members.
//!
//! Each relay publishes a route's events to one address, which is text for operators. A route may also fan out to
//! several named [`Destination`]s, which can be queued.

use std::collections::{BTreeSet, HashMap};
use std::ops::Add as _;
use std::time::Duration;

use outbox_core::{Filter, RouteReport, Routes, rfc3339_micros};
use outbox_pg::routes::{Backlog, Routing};
use serde::Serialize;
use utoipa::ToSchema;

use super::cause::Cause;
use super::diagnosis::Diagnosis;
use super::local::reports_of_live_relays;
use super::response::Count;
use crate::problems::{Code, Problem, relays};

/// A relay reads the pauses when it renews its lease. A pause is timestamped before it commits, so a renewal within
/// this margin after that time does not prove that the relay has seen it.
const COMMIT_MARGIN: Duration = Duration::from_millis(250);

const MAX_UNROUTED_TYPES: usize = 20;

/// The routes and the unrouted events. In a large backlog, counts are estimated from a sample of the whole table.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct RouteList {
    pub(crate) items: Vec<Route>,
    /// Events that no route matches.
    pub(crate) unrouted: Count,
    /// The 20 most frequent types among the events that no route matches.
    pub(crate) unrouted_types: Vec<UnroutedType>,
}

#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Route {
    pub(crate) name: String,
    /// Null for a paused route that is not in the active configuration.
    pub(crate) filter: Option<String>,
    pub(crate) pending: Count,
    /// Number of live relays, without those on standby.
    pub(crate) relays: usize,
    /// The rate of all relays together, as of their last lease renewals; null until one has reported.
    pub(crate) events_per_second: Option<f64>,
    /// Where the relays publish to. More than one means that their configurations differ.
    // These are addresses. The field has the name that it has in the JSON.
    pub(crate) destinations: Vec<String>,
    /// Each destination of a route that fans out. With many outboxes, its state and rate cover all of them.
    // That is because all outboxes of one process share its publishers.
    pub(crate) fan_out: Vec<Destination>,
    /// Whether the events of an aggregate wait for each other; null until a relay has reported.
    pub(crate) ordered: Option<bool>,
    /// Whether published events are kept; null until a relay has reported.
    pub(crate) keeps_history: Option<bool>,
    /// Up to 10 paused topics per relay, each with the reason.
    pub(crate) paused_topics: Vec<String>,
    pub(crate) pause: Option<Pause>,
    /// A delivery problem other than a pause.
    pub(crate) problem: Option<Diagnosis>,
    /// A warning for each live relay that has not seen the route's pause yet.
    pub(crate) warnings: Vec<String>,
}

#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Destination {
    pub(crate) name: String,
    /// `false` if it fails for any relay; null until one has used or checked it.
    pub(crate) up: Option<bool>,
    /// The acknowledgements of all relays together, as of their last lease renewals.
    pub(crate) events_per_second: f64,
    /// The events that wait in its queue. Absent if it has none.
    // `None` if the destination has no queue, or if its queue could not be read.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) queued: Option<Count>,
    /// The most urgent problem of its queue.
    #[serde(skip)]
    pub(crate) problem: Option<Problem>,
}

#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Pause {
    pub(crate) reason: String,
    pub(crate) actor: String,
    #[schema(format = DateTime)]
    pub(crate) since: String,
}

#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct UnroutedType {
    pub(crate) aggregate_type: String,
    pub(crate) event_type: String,
    pub(crate) events: u64,
}

#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct RouteChanged {
    /// `false` if the route was already in the requested state.
    pub(crate) changed: bool,
    /// A warning for each live relay that has not seen the route's pause yet, and for a reason or actor over 500 characters.
    pub(crate) warnings: Vec<String>,
}

impl RouteList {
    /// `backlog` has the largest group first. `exact` says whether its counts are exact.
    pub(super) fn new(routing: &Routing, backlog: &[Backlog], exact: bool) -> Self {
        // Until a relay has run, it is not known which events are unrouted.
        let backlog = if relays::any_has_run(routing) { backlog } else { &[] };

        let mut events_by_route: HashMap<&str, u64> = HashMap::new();
        let mut unrouted = Vec::new();
        for group in backlog {
            match routing.route_of(&group.aggregate_type, &group.event_type) {
                Some(route) => *events_by_route.entry(route).or_default() += group.events,
                None => unrouted.push(group),
            }
        }

        let mut items = Vec::new();
        for (name, filter) in active_routes(routing) {
            let rows = events_by_route.get(name).copied().unwrap_or(0);
            items.push(Route::new(routing, name, Some(filter.to_string()), Count { rows, exact }));
        }

        // A paused route is listed even if it is not active, in which case it matches no events.
        for pause in &routing.pauses {
            if items.iter().all(|item| item.name != pause.route) {
                items.push(Route::new(routing, &pause.route, None, Count { rows: 0, exact }));
            }
        }

        Self {
            items,
            unrouted: Count { rows: unrouted.iter().map(|group| group.events).sum(), exact },
            unrouted_types: unrouted.into_iter().take(MAX_UNROUTED_TYPES).map(UnroutedType::new).collect(),
        }
    }

    /// Lists the routes without counting their events.
    pub(super) fn without_backlog(routing: &Routing) -> Self {
        let backlog = [];
        let exact = false;
        Self::new(routing, &backlog, exact)
    }

    /// Replaces the figures of the destination `name` with those of its queue. The route's own reports cover only the
    /// copying of events into that queue.
    pub(crate) fn set_queue_figures(&mut self, name: &str, queue: &QueueFigures) {
        let mut destinations = self.items.iter_mut().flat_map(|route| &mut route.fan_out);
        let Some(destination) = destinations.find(|destination| destination.name == name) else { return };

        // A blocked event delays only its own aggregate, so it does not mean that the destination is down.
        if queue
            .problems
            .iter()
            .any(|problem| problem.is_error() && !matches!(problem.code, Code::Blocked | Code::ScheduledRefused))
        {
            destination.up = Some(false);
        }

        destination.events_per_second = queue.events_per_second;
        destination.queued = queue.pending;
        destination.problem = queue.problems.first().cloned();
    }

    pub(super) fn paused_names(&self) -> Vec<String> {
        self.items.iter().filter(|route| route.pause.is_some()).map(|route| route.name.clone()).collect()
    }

    /// The rate of all routes together.
    pub(crate) fn events_per_second(&self) -> f64 {
        // `sum` would return -0.0 if no route has a rate.
        self.items.iter().filter_map(|route| route.events_per_second).fold(0.0, |total, rate| total + rate)
    }

    /// Gives each route the most urgent of its `problems`, which must be sorted by urgency. It replaces that of
    /// failed events, which delay only their own aggregates.
    pub(super) fn set_problems(&mut self, problems: &[Problem]) {
        for route in &mut self.items {
            let mut own = problems.iter().filter(|problem| problem.scope.route.as_ref() == Some(&route.name));
            route.problem = own.find_map(Diagnosis::from_problem).or_else(|| route.problem.take());
        }
    }

    /// Explains the backlog of each route that has neither a relay nor a problem: the outbox is asleep.
    ///
    /// Call this only for an outbox that has a relay only while it has work.
    pub(super) fn mark_sleeping_routes(&mut self) {
        for route in &mut self.items {
            if route.problem.is_none() && route.relays == 0 && route.pending.rows > 0 {
                let detail = None;
                route.problem = Some(Diagnosis::new(Cause::Asleep, detail));
            }
        }
    }
}

/// What the queue of a destination shows about the delivery to it.
pub(crate) struct QueueFigures {
    /// `None` if the queue could not be read. The destination is then shown like one without a queue.
    pub(crate) pending: Option<Count>,
    pub(crate) events_per_second: f64,
    /// The most urgent first.
    pub(crate) problems: Vec<Problem>,
}

impl Route {
    pub(crate) fn fans_out_to(&self, name: &str) -> bool {
        self.fan_out.iter().any(|destination| destination.name == name)
    }

    fn new(routing: &Routing, name: &str, filter: Option<String>, pending: Count) -> Self {
        let pause = routing.pause_of(name).map(|pause| Pause {
            reason: pause.reason.clone(),
            actor: pause.actor.clone(),
            since: rfc3339_micros(pause.since),
        });

        let reports: Vec<&RouteReport> = reports_of_live_relays(routing, name).collect();
        let has_reports = !reports.is_empty();

        // The relays may disagree. Events can wait for each other if any relay keeps them in order. Without a
        // report, that is unknown.
        let ordered = has_reports.then(|| reports.iter().any(|report| report.is_ordered));

        // A relay that stands by or has yielded leaves its events to the others. Where it would publish to is left out.
        let active = routing.members.iter().filter(|member| member.route == name && !member.is_standby);
        let publishing: Vec<&RouteReport> =
            active.filter_map(|member| member.report.as_ref()).filter(|report| !report.has_yielded).collect();

        Self {
            name: name.to_owned(),
            filter,
            pending,
            relays: routing.members.iter().filter(|member| member.route == name && !member.is_standby).count(),
            events_per_second: reports.iter().map(|report| per_second(report.published_per_minute)).reduce(f64::add),
            destinations: sorted_distinct(publishing.iter().map(|report| &report.destination)),
            fan_out: Destination::of_fan_out(&publishing),
            ordered,
            keeps_history: routing.reported_history(),
            paused_topics: sorted_distinct(reports.iter().flat_map(|report| &report.paused_topics)),
            pause,
            problem: None,
            warnings: unaware_relays(routing, name),
        }
    }
}

impl Destination {
    /// Whether it has a queue that could be read.
    pub(crate) const fn has_queue(&self) -> bool {
        self.queued.is_some()
    }

    /// Whether it is known to fail. One that no relay has used yet is neither up nor down.
    pub(crate) fn is_down(&self) -> bool {
        self.up == Some(false)
    }

    /// Returns each destination that the relays fan out to, in order of first appearance.
    fn of_fan_out(reports: &[&RouteReport]) -> Vec<Self> {
        let mut all: Vec<Self> = Vec::new();
        for reported in reports.iter().flat_map(|report| &report.destinations) {
            let destination = Self {
                name: reported.name.clone(),
                up: reported.is_up,
                events_per_second: per_second(reported.acknowledged_per_minute),
                queued: None,
                problem: None,
            };

            match all.iter_mut().find(|known| known.name == destination.name) {
                Some(known) => known.merge(&destination),
                None => all.push(destination),
            }
        }
        all
    }

    /// Adds what another relay reports about the same destination.
    fn merge(&mut self, other: &Self) {
        self.events_per_second += other.events_per_second;
        // It is down if any relay says so.
        self.up = self.up.into_iter().chain(other.up).min();
    }
}

impl UnroutedType {
    fn new(group: &Backlog) -> Self {
        Self {
            aggregate_type: group.aggregate_type.clone(),
            event_type: group.event_type.clone(),
            events: group.events,
        }
    }
}

/// Returns the name and filter of each active route. There are none until a relay has run.
pub(super) fn active_routes(routing: &Routing) -> impl Iterator<Item = (&str, &Filter)> {
    routing.routes.iter().flat_map(Routes::iter)
}

/// Warnings for the relays that have not read the route's pause yet.
pub(super) fn unaware_relays(routing: &Routing, route: &str) -> Vec<String> {
    let Some(pause) = routing.pause_of(route) else { return Vec::new() };

    let mut warnings = Vec::new();
    for member in routing.members.iter().filter(|member| member.route == route) {
        let has_read = member.renewed.duration_since(pause.since).is_ok_and(|age| age > COMMIT_MARGIN);
        if !has_read {
            warnings.push(format!("relay {} has not seen the pause yet and may publish until it does", member.name));
        }
    }
    warnings
}

fn per_second(per_minute: u64) -> f64 {
    per_minute as f64 / 60.0
}

fn sorted_distinct<'a>(texts: impl Iterator<Item = &'a String>) -> Vec<String> {
    texts.collect::<BTreeSet<_>>().into_iter().cloned().collect()
}
