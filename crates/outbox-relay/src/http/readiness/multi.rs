//! The body of `/readyz` for a service or tenants, which adds a summary of all their outboxes.

use axum::Json;
use axum::response::{IntoResponse, Response};
use serde::Serialize;
use serde_json::json;

use super::fields::{Notices, RouteState};
use crate::http::directory::Directory;
use crate::metrics::outboxes::MAX_NAMED;
use crate::outboxes::{OutboxStatus, PgOutboxesHealth};
use crate::problems::Problem;
use crate::service::ServiceHealth;

pub(super) fn of_service(directory: &Directory, service: &ServiceHealth, unready_reason: Option<String>) -> Response {
    sorted_json_response(&MultiBody {
        ready: unready_reason.is_none(),
        reason: unready_reason,
        routes: service_routes(service),
        outboxes: OutboxCounts::summarize(&service.outboxes()),
        shared_problems: &[],
        notices: Notices::of(directory),
    })
}

pub(super) fn of_tenants(
    directory: &Directory,
    tenants: &PgOutboxesHealth,
    unready_reason: Option<String>,
) -> Response {
    sorted_json_response(&MultiBody {
        ready: unready_reason.is_none(),
        reason: unready_reason,
        routes: tenants.route_readiness(),
        outboxes: OutboxCounts::summarize(&tenants.outboxes()),
        shared_problems: &tenants.shared_problems(),
        notices: Notices::of(directory),
    })
}

/// Converts the body to a JSON `Value` first, which sorts its keys. The order has no meaning, but this keeps the text
/// of the response the same, however the structs below are arranged.
fn sorted_json_response(body: &MultiBody<'_, impl Serialize>) -> Response {
    Json(json!(body)).into_response()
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

#[derive(Debug, Serialize)]
struct OutboxCounts<'a> {
    total: usize,
    #[serde(rename = "failing")]
    failing_count: usize,
    /// The failing outboxes, or the first [`MAX_NAMED`] of them.
    #[serde(rename = "problems")]
    failing: Vec<FailingOutbox<'a>>,
}

impl<'a> OutboxCounts<'a> {
    fn summarize(outboxes: &'a [OutboxStatus]) -> Self {
        let mut failing = Vec::new();
        for outbox in outboxes {
            if let Some(problem) = &outbox.problem {
                failing.push(FailingOutbox { name: &outbox.name, problem });
            }
        }

        let failing_count = failing.len();
        failing.truncate(MAX_NAMED);
        Self { total: outboxes.len(), failing_count, failing }
    }
}

#[derive(Debug, Serialize)]
struct FailingOutbox<'a> {
    name: &'a str,
    problem: &'a str,
}
