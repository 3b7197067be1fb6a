//! The body of `/readyz` for a single outbox.

use axum::Json;
use axum::response::{IntoResponse, Response};
use serde::Serialize;

use super::fields::{Notices, RouteState, default_relay};
use crate::PgRelayHealth;
use crate::http::directory::Directory;

/// For a process that runs no relay, and so has no routes to list.
pub(super) fn without_relay(unready_reason: Option<String>) -> Response {
    let ready = unready_reason.is_none();
    Json(SingleBody { ready, reason: unready_reason, routes: Vec::new(), notices: Notices::default() }).into_response()
}

/// For a process that runs the outbox's relay.
pub(super) fn of_relay(directory: &Directory, ready: bool) -> Response {
    // The reasons of routes appear in `routes`, so the top-level reason leaves them out.
    let reason = default_relay(directory).and_then(reason_beyond_routes);

    Json(SingleBody { ready, reason, routes: single_routes(directory), notices: Notices::of(directory) })
        .into_response()
}

/// Returns why a relay is not ready, for any reason other than one of its routes.
fn reason_beyond_routes(relay: &PgRelayHealth) -> Option<String> {
    if relay.shutdown.is_cancelled() {
        return Some("shutting down".to_owned());
    }

    // Capture copies events from the write-ahead log. One of its problems is to be halted, which needs an operator.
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
