//! Builds the JSON body of `/readyz`. The caller has already decided whether the process is ready.
//!
//! The body has two shapes. [`SingleBody`] describes one outbox. [`MultiBody`] adds a summary of all outboxes, and is
//! used for a service with several outboxes and for *tenants* (outboxes that are discovered at run time).
//!
//! A *queue* is an outbox that holds the events of one destination.

use axum::Json;
use axum::response::{IntoResponse, Response};
use outbox_core::rfc3339_micros;
use serde::Serialize;
use serde_json::json;

use super::directory::{Directory, Outbox, RelayLocation};
use crate::metrics::outboxes::MAX_NAMED;
use crate::outboxes::{OutboxStatus, PgOutboxesHealth};
use crate::problems::Problem;
use crate::service::ServiceHealth;
use crate::{PgRelayHealth, RouteHealth, Unrouted};

/// Describes readiness in the shape that this kind of deployment has. `unready_reason` is `None` if the process is
/// ready.
pub(super) fn body(directory: &Directory, unready_reason: Option<String>) -> Response {
    let is_ready = unready_reason.is_none();

    match directory.relay_location() {
        // Without relays there are no routes, so only the top level can give the reason.
        RelayLocation::OtherProcesses => single_body(directory, is_ready, unready_reason),
        // Each route gives its own reason, so the top level gives only one that no route has.
        RelayLocation::InProcess(_) if has_one_outbox_besides_queues(directory) => {
            let other_reason = default_relay(directory).and_then(reason_beyond_routes);
            single_body(directory, is_ready, other_reason)
        }
        RelayLocation::InProcess(service) => {
            let shared_problems = [];
            multi_body(directory, unready_reason, service_routes(service), &service.outboxes(), &shared_problems)
        }
        RelayLocation::Tenants(tenants) => {
            let routes = tenant_routes(tenants);
            multi_body(directory, unready_reason, routes, &tenants.outboxes(), &tenants.shared_problems())
        }
    }
}

/// Whether the router serves a single outbox, or a service that consists of one outbox and its queues.
fn has_one_outbox_besides_queues(directory: &Directory) -> bool {
    let has_queues = directory.configured_outboxes().iter().any(Outbox::is_queue);
    directory.is_single() || (has_queues && directory.top_level_outboxes().len() == 1)
}

fn single_body(directory: &Directory, ready: bool, reason: Option<String>) -> Response {
    let routes = directory.routes().map(RouteReady::from).collect();
    let body = SingleBody { ready, reason, routes, capture: capture_problem(directory), unrouted: unrouted(directory) };
    Json(body).into_response()
}

/// `shared_problems` are those that belong to no single outbox.
fn multi_body<R: Serialize>(
    directory: &Directory,
    unready_reason: Option<String>,
    routes: Vec<R>,
    outboxes: &[OutboxStatus],
    shared_problems: &[Problem],
) -> Response {
    let body = MultiBody {
        ready: unready_reason.is_none(),
        reason: unready_reason,
        routes,
        capture: capture_problem(directory),
        unrouted: unrouted(directory),
        problems: shared_problems,
        outboxes: OutboxCounts::summarize(outboxes),
    };

    // This shape is sent with its keys in alphabetical order. A `Value` sorts them, whereas the struct would not.
    Json(json!(body)).into_response()
}

/// Returns the relay on whose capture and unrouted events the body reports, if it runs in this process.
fn default_relay(directory: &Directory) -> Option<&PgRelayHealth> {
    let outbox = directory.default_or_first_outbox()?;
    Some(&directory.relay_of(outbox)?.health)
}

fn capture_problem(directory: &Directory) -> Option<String> {
    let problem = default_relay(directory)?.capture_problem()?;
    Some(problem.to_string())
}

fn unrouted(directory: &Directory) -> Option<UnroutedEvent> {
    let event = default_relay(directory)?.relay().unrouted()?;
    Some(event.into())
}

/// Returns why a relay is not ready, for any reason other than one of its routes.
fn reason_beyond_routes(relay: &PgRelayHealth) -> Option<String> {
    if relay.shutdown.is_cancelled() {
        return Some("shutting down".to_owned());
    }

    if relay.capture_problem().is_some() {
        let reason = if relay.capture_halted().is_some() { "capture is halted" } else { "capture is not running" };
        return Some(reason.to_owned());
    }

    relay.components.not_ready().map(|problem| problem.to_string())
}

fn service_routes(service: &ServiceHealth) -> Vec<ServiceRoute<'_>> {
    let mut routes = Vec::new();
    for member in service.members() {
        for route in member.health.relay.routes() {
            // `RouteReady` omits a missing reason, but this shape writes `null`. So the reason moves out of it.
            let mut route = RouteReady::from(route);
            let reason = route.reason.take();
            routes.push(ServiceRoute { route, outbox: &member.name, reason });
        }
    }
    routes
}

fn tenant_routes(tenants: &PgOutboxesHealth) -> Vec<TenantRoute> {
    tenants
        .route_readiness()
        .into_iter()
        .map(|route| TenantRoute {
            route: route.name,
            ready: route.unready_reason.is_none(),
            reason: route.unready_reason,
        })
        .collect()
}

/// The shape for a single outbox, in which a missing reason is omitted.
#[derive(Debug, Serialize)]
struct SingleBody {
    ready: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<String>,
    routes: Vec<RouteReady>,
    /// Why change data capture is not copying events from the write-ahead log.
    #[serde(skip_serializing_if = "Option::is_none")]
    capture: Option<String>,
    /// The first event that matches no route. Does not affect readiness.
    #[serde(skip_serializing_if = "Option::is_none")]
    unrouted: Option<UnroutedEvent>,
}

#[derive(Debug, Serialize)]
struct RouteReady {
    route: String,
    ready: bool,
    /// Whether this relay owns any buckets, which are shares of the route's events. Does not affect readiness.
    owner: bool,
    buckets: usize,
    /// Set while waiting for relays with different routes to stop. Does not affect readiness.
    #[serde(skip_serializing_if = "Option::is_none")]
    standby: Option<String>,
    /// The number of published events that the relay cannot delete, because another session has locked their rows. The
    /// relay stays ready until they use up its limit on events in flight.
    #[serde(skip_serializing_if = "Option::is_none")]
    locked: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<String>,
}

impl From<&RouteHealth> for RouteReady {
    fn from(route: &RouteHealth) -> Self {
        let status = route.status();
        let reason = status.not_ready();
        Self {
            route: route.name().to_owned(),
            ready: reason.is_none(),
            owner: status.owner,
            buckets: status.buckets,
            standby: status.standby,
            locked: (status.locked > 0).then_some(status.locked),
            reason,
        }
    }
}

#[derive(Debug, Serialize)]
struct UnroutedEvent {
    id: i64,
    event_id: String,
    aggregate_type: String,
    event_type: String,
    created_at: String,
}

impl From<Unrouted> for UnroutedEvent {
    fn from(event: Unrouted) -> Self {
        Self {
            id: event.id,
            event_id: event.event_id.to_string(),
            aggregate_type: event.aggregate_type,
            event_type: event.event_type,
            created_at: rfc3339_micros(event.created_at),
        }
    }
}

/// The shape for several outboxes, in which a missing reason is null.
#[derive(Debug, Serialize)]
struct MultiBody<'a, R> {
    ready: bool,
    reason: Option<String>,
    routes: Vec<R>,
    #[serde(skip_serializing_if = "Option::is_none")]
    capture: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    unrouted: Option<UnroutedEvent>,
    problems: &'a [Problem],
    outboxes: OutboxCounts<'a>,
}

/// A route of one of a service's outboxes.
#[derive(Debug, Serialize)]
struct ServiceRoute<'a> {
    #[serde(flatten)]
    route: RouteReady,
    outbox: &'a str,
    reason: Option<String>,
}

/// A route that all tenants share.
#[derive(Debug, Serialize)]
struct TenantRoute {
    route: String,
    ready: bool,
    reason: Option<String>,
}

#[derive(Debug, Serialize)]
struct OutboxCounts<'a> {
    total: usize,
    failing: usize,
    /// The first [`MAX_NAMED`] failing outboxes.
    #[serde(rename = "problems")]
    first_failing: Vec<FailingOutbox<'a>>,
}

impl<'a> OutboxCounts<'a> {
    fn summarize(outboxes: &'a [OutboxStatus]) -> Self {
        let mut first_failing = Vec::new();
        for outbox in outboxes {
            if let Some(problem) = &outbox.problem {
                first_failing.push(FailingOutbox { name: &outbox.name, problem });
            }
        }

        let failing = first_failing.len();
        first_failing.truncate(MAX_NAMED);
        Self { total: outboxes.len(), failing, first_failing }
    }
}

#[derive(Debug, Serialize)]
struct FailingOutbox<'a> {
    name: &'a str,
    problem: &'a str,
}
