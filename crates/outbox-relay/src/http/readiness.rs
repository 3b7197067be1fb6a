//! Builds the JSON body of `/readyz`. The caller has already decided whether the process is ready.
//!
//! The body has two shapes. [`SingleBody`] describes one outbox. [`MultiBody`] adds a summary of all outboxes, and is
//! used for a service with several outboxes and for *tenants* (outboxes that are discovered at run time).
//!
//! A *queue* is an outbox that holds the events of one destination. *Capture* copies events from the write-ahead log
//! into an outbox.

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
use crate::{PgRelayHealth, RouteHealth, RouteStatus, Unrouted};

/// Describes readiness in the shape that this kind of deployment has. `unready_reason` is `None` if the process is
/// ready.
pub(super) fn body(directory: &Directory, unready_reason: Option<String>) -> Response {
    let ready = unready_reason.is_none();

    match directory.relay_location() {
        // Without a relay in this process, there are no routes to list.
        RelayLocation::OtherProcesses => {
            let body = SingleBody { ready, reason: unready_reason, routes: Vec::new(), notices: Notices::default() };
            Json(body).into_response()
        }
        // `unready_reason` may be that of a route. In this shape, only the route's own entry gives such a reason, so
        // the top level looks for any other.
        RelayLocation::InProcess(_) if uses_single_shape(directory) => {
            let reason = default_relay(directory).and_then(reason_beyond_routes);
            let body = SingleBody { ready, reason, routes: single_routes(directory), notices: Notices::of(directory) };
            Json(body).into_response()
        }
        RelayLocation::InProcess(service) => with_sorted_keys(&MultiBody {
            ready,
            reason: unready_reason,
            routes: service_routes(service),
            outboxes: OutboxCounts::summarize(&service.outboxes()),
            shared_problems: &[],
            notices: Notices::of(directory),
        }),
        RelayLocation::Tenants(tenants) => with_sorted_keys(&MultiBody {
            ready,
            reason: unready_reason,
            routes: tenant_routes(tenants),
            outboxes: OutboxCounts::summarize(&tenants.outboxes()),
            shared_problems: &tenants.shared_problems(),
            notices: Notices::of(directory),
        }),
    }
}

/// Whether the router serves a single outbox, or a service that consists of one outbox and at least one queue.
///
/// A service without queues has the shape for several outboxes, even if it has only one.
fn uses_single_shape(directory: &Directory) -> bool {
    if directory.is_single() {
        return true;
    }

    let has_queues = directory.configured_outboxes().iter().any(Outbox::is_queue);
    has_queues && directory.top_level_outboxes().len() == 1
}

/// Sends a [`MultiBody`], whose keys are in alphabetical order, unlike those of a [`SingleBody`]. Converting it to a
/// JSON `Value` sorts them.
fn with_sorted_keys(body: &MultiBody<'_, impl Serialize>) -> Response {
    Json(json!(body)).into_response()
}

/// Returns the relay of the default outbox, or else of the first, if it runs in this process.
fn default_relay(directory: &Directory) -> Option<&PgRelayHealth> {
    let outbox = directory.default_or_first_outbox()?;
    Some(&directory.relay_of(outbox)?.health)
}

/// Returns why a relay is not ready, for any reason other than one of its routes.
fn reason_beyond_routes(relay: &PgRelayHealth) -> Option<String> {
    if relay.shutdown.is_cancelled() {
        return Some("shutting down".to_owned());
    }

    // Capture that is halted, and so needs an operator, is one kind of capture problem.
    if relay.capture_problem().is_some() {
        let reason = if relay.capture_halted().is_some() { "capture is halted" } else { "capture is not running" };
        return Some(reason.to_owned());
    }

    relay.components.not_ready().map(|problem| problem.to_string())
}

fn single_routes(directory: &Directory) -> Vec<SingleRoute> {
    let mut routes = Vec::new();
    for route in directory.routes() {
        let status = route.status();
        routes.push(SingleRoute { state: RouteState::new(route, &status), reason: status.not_ready() });
    }
    routes
}

fn service_routes(service: &ServiceHealth) -> Vec<ServiceRoute<'_>> {
    let mut routes = Vec::new();
    for member in service.members() {
        for route in member.health.relay.routes() {
            let status = route.status();
            let state = RouteState::new(route, &status);
            routes.push(ServiceRoute { state, outbox: &member.name, reason: status.not_ready() });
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
    routes: Vec<SingleRoute>,
    #[serde(flatten)]
    notices: Notices,
}

#[derive(Debug, Serialize)]
struct SingleRoute {
    #[serde(flatten)]
    state: RouteState,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<String>,
}

/// What both shapes say about the [`default_relay`].
#[derive(Debug, Default, Serialize)]
struct Notices {
    /// Why change data capture is not copying events from the write-ahead log.
    #[serde(skip_serializing_if = "Option::is_none")]
    capture: Option<String>,
    /// The first event that matches no route. Does not affect readiness.
    #[serde(skip_serializing_if = "Option::is_none")]
    unrouted: Option<UnroutedEvent>,
}

impl Notices {
    fn of(directory: &Directory) -> Self {
        let Some(health) = default_relay(directory) else { return Self::default() };
        Self {
            capture: health.capture_problem().map(|problem| problem.to_string()),
            unrouted: health.relay().unrouted().map(UnroutedEvent::from),
        }
    }
}

/// The fields that a [`SingleRoute`] and a [`ServiceRoute`] share.
#[derive(Debug, Serialize)]
struct RouteState {
    route: String,
    ready: bool,
    /// Whether this relay owns any buckets, which are shares of the route's events. Does not affect readiness.
    #[serde(rename = "owner")]
    is_owner: bool,
    buckets: usize,
    /// Set while waiting for relays with different routes to stop. Does not affect readiness.
    #[serde(skip_serializing_if = "Option::is_none")]
    standby: Option<String>,
    /// The number of published events that the relay cannot delete, because another session has locked their rows. The
    /// relay stays ready until they use up its limit on events in flight.
    #[serde(rename = "locked", skip_serializing_if = "Option::is_none")]
    locked_events: Option<usize>,
}

impl RouteState {
    fn new(route: &RouteHealth, status: &RouteStatus) -> Self {
        Self {
            route: route.name().to_owned(),
            ready: status.not_ready().is_none(),
            is_owner: status.owner,
            buckets: status.buckets,
            standby: status.standby.clone(),
            locked_events: (status.locked > 0).then_some(status.locked),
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
    #[serde(flatten)]
    notices: Notices,
    /// The problems that belong to no single outbox.
    #[serde(rename = "problems")]
    shared_problems: &'a [Problem],
    outboxes: OutboxCounts<'a>,
}

/// A route of one of a service's outboxes.
#[derive(Debug, Serialize)]
struct ServiceRoute<'a> {
    #[serde(flatten)]
    state: RouteState,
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
