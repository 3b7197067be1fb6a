//! The health, backlog and pause of each route. Pure.

use std::time::Duration;

use outbox_core::{Buckets, rfc3339_micros};
use outbox_pg::routes::{Backlog, Member, Routing};
use outbox_pg::status::COUNT_LIMIT;
use serde::Serialize;
use utoipa::ToSchema;

use super::diagnosis::{Cause, Diagnosis};
use super::error::{AdminError, ErrorCode, Result};
use super::response::Count;
use crate::escape::excerpt;
use crate::settings::Settings;

const MAX_UNROUTED_TYPES: usize = 20;

/// A renewal this soon after a pause may have read the state from before its commit.
const COMMIT_MARGIN: Duration = Duration::from_millis(250);

/// Counts cover the 5,000 oldest and 5,000 newest undelivered events.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct RouteList {
    pub(crate) items: Vec<Route>,
    /// Events that no route matches.
    pub(crate) unrouted: Count,
    /// Their 20 most frequent types.
    pub(crate) unrouted_types: Vec<UnroutedType>,
}

#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Route {
    pub(crate) name: String,
    /// Null for a paused route that is not in the active configuration.
    pub(crate) filter: Option<String>,
    pub(crate) pending: Count,
    /// Number of live relays.
    pub(crate) relays: usize,
    pub(crate) pause: Option<Pause>,
    /// A delivery problem other than a pause.
    pub(crate) problem: Option<Diagnosis>,
    /// One for each live relay that ignores the pause.
    pub(crate) warnings: Vec<String>,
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
    /// One for each live relay that ignores the pause.
    pub(crate) warnings: Vec<String>,
}

impl RouteList {
    pub(super) fn new(routing: &Routing, backlog: &[Backlog]) -> Self {
        let exact = backlog.iter().map(|group| group.events).sum::<u64>() < COUNT_LIMIT;
        // Until a relay has run, it is not known which events are unrouted.
        let backlog = backlog.iter().filter(|_| routing.routes.is_some());
        let routed: Vec<_> =
            backlog.map(|group| (routing.route_of(&group.aggregate_type, &group.event_type), group)).collect();
        let count = |name: Option<&str>| {
            let rows = routed.iter().filter(|(route, _)| *route == name).map(|(_, group)| group.events).sum();
            Count { rows, exact }
        };
        let route = |name: &str, filter| Route::new(routing, name, filter, count(Some(name)));
        let active = routing.routes.iter().flat_map(|routes| routes.iter());
        let mut items: Vec<Route> = active.map(|(name, filter)| route(name, Some(filter.to_string()))).collect();
        for pause in &routing.pauses {
            if items.iter().all(|item| item.name != pause.route) {
                items.push(route(&pause.route, None));
            }
        }
        let unrouted = routed.iter().filter(|(route, _)| route.is_none()).map(|(_, group)| UnroutedType {
            aggregate_type: group.aggregate_type.clone(),
            event_type: group.event_type.clone(),
            events: group.events,
        });
        Self { items, unrouted: count(None), unrouted_types: unrouted.take(MAX_UNROUTED_TYPES).collect() }
    }
}

impl Route {
    fn new(routing: &Routing, name: &str, filter: Option<String>, pending: Count) -> Self {
        let members = || routing.members.iter().filter(|member| member.route == name);
        let is_owned = members().map(|member| member.buckets.len()).sum::<usize>() >= Buckets::ALL.len();
        let pause = routing.pause_of(name).map(|pause| Pause {
            reason: pause.reason.clone(),
            actor: pause.actor.clone(),
            since: rfc3339_micros(pause.since),
        });
        let problem = (!is_owned && filter.is_some())
            .then(|| Diagnosis::new(Cause::NoRelay, None))
            .or_else(|| members().find_map(|member| Diagnosis::of_outage(&member.condition)))
            // A paused route does not probe its topics, so their errors may be out of date.
            .or_else(|| {
                members()
                    .filter(|member| pause.is_none() || !member.supports_pause)
                    .find_map(|member| Diagnosis::of_topic(&member.condition))
            });
        let warnings = if pause.is_some() { outdated_relays(routing, name) } else { Vec::new() };
        Self { name: name.to_owned(), filter, pending, relays: members().count(), pause, problem, warnings }
    }
}

pub(super) fn outdated_relays(routing: &Routing, route: &str) -> Vec<String> {
    let warning = |Member { name, version, .. }: &Member| {
        format!("relay {name} (version {version}) is too old to pause and keeps publishing; upgrade or stop it")
    };
    routing.members.iter().filter(|member| member.route == route && !member.supports_pause).map(warning).collect()
}

/// Warnings for the relays that have not read the route's pause yet.
pub(super) fn unaware_relays(routing: &Routing, route: &str) -> Vec<String> {
    let Some(pause) = routing.pause_of(route) else { return Vec::new() };
    let has_read = |member: &Member| member.renewed.duration_since(pause.since).is_ok_and(|age| age > COMMIT_MARGIN);
    let members = routing.members.iter().filter(|member| member.route == route && member.supports_pause);
    members
        .filter(|member| !has_read(member))
        .map(|member| format!("relay {} has not seen the pause yet and may publish until it does", member.name))
        .collect()
}

/// Accepts routes that are active or paused, and those in the local configuration, which may not be deployed yet.
pub(super) fn ensure_known(routing: &Routing, settings: &Settings, route: &str) -> Result<()> {
    let mut known: Vec<&str> = routing.routes.iter().flat_map(|routes| routes.iter()).map(|(name, _)| name).collect();
    known.extend(routing.pauses.iter().map(|pause| pause.route.as_str()));
    known.extend(settings.routes.iter().map(|route| route.config.name.as_str()));
    if known.contains(&route) {
        return Ok(());
    }
    known.sort_unstable();
    known.dedup();
    let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
    Err(AdminError::new(
        ErrorCode::NotFound,
        format!("route: `{}` does not exist; known routes: {known}", excerpt(route)),
    ))
}
