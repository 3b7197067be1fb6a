//! The health probes `/livez` and `/readyz`, and Prometheus's `/metrics`.
//!
//! Each answer depends on the [`RelayLocation`]. If the relays run in this process, for a fixed list of outboxes or for
//! outboxes that are discovered at run time, the answer comes from memory. If they run in other processes, there are no
//! metrics, and `/readyz` queries the database.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use serde::Serialize;

use super::api::{AllOutboxesCall, Api, ApiError};
use super::directory::RelayLocation;
use super::readiness;
use crate::metrics;
use crate::pg_relay::health::is_route_live;

/// `is_public` is whether anonymous callers get metrics and details.
pub(super) fn router(api: Arc<Api>, is_public: bool) -> Router {
    let mut router = Router::new().route("/livez", get(livez)).route("/readyz", get(readyz));
    if !matches!(api.directory.relay_location(), RelayLocation::OtherProcesses) {
        router = router.route("/metrics", get(scrape));
    }

    let router: Router = router.with_state(Arc::clone(&api));
    if is_public { router } else { router.route_layer(from_fn_with_state(api, hide_details)) }
}

/// Gives unauthorized callers only a probe's status code, which is all that orchestrators need, and no metrics.
async fn hide_details(State(api): State<Arc<Api>>, request: Request, next: Next) -> Response {
    match api.authorize(&request) {
        Ok(_) => next.run(request).await,
        Err(error) if request.uri().path().ends_with("/metrics") => error.into_response(),
        // Run the probe, but drop its body.
        Err(_) => next.run(request).await.status().into_response(),
    }
}

/// The body of `/livez`.
#[derive(Debug, Serialize)]
struct Live {
    live: bool,
    routes: Vec<RouteLive>,
}

#[derive(Debug, Serialize)]
struct RouteLive {
    route: String,
    live: bool,
}

async fn livez(State(api): State<Arc<Api>>) -> (StatusCode, Json<Live>) {
    let live = match api.directory.relay_location() {
        RelayLocation::InProcess(service) => service.is_live(),
        RelayLocation::Tenants(tenants) => tenants.is_live(),
        RelayLocation::OtherProcesses => true,
    };
    let routes = api
        .directory
        .routes()
        .map(|route| RouteLive { route: route.name().to_owned(), live: is_route_live(route) })
        .collect();

    (status_code(live), Json(Live { live, routes }))
}

async fn readyz(call: AllOutboxesCall) -> Response {
    let directory = call.directory();
    let reason = match directory.relay_location() {
        RelayLocation::InProcess(service) => service.not_ready(),
        RelayLocation::Tenants(tenants) => tenants.problem(),
        RelayLocation::OtherProcesses => match Box::pin(ping(&call)).await {
            Ok(()) => None,
            Err(error) => return (error.status, readiness::body(directory, Some(error.error))).into_response(),
        },
    };

    (status_code(reason.is_none()), readiness::body(directory, reason)).into_response()
}

/// Checks readiness for a process without a relay: the service's main outbox must be readable. Its other outboxes do
/// not affect readiness, and the console reports their failures.
async fn ping(call: &AllOutboxesCall) -> Result<(), ApiError> {
    let mut admin = call.directory().admin(call.default_or_first_outbox()?);
    call.probe(admin.ping()).await
}

async fn scrape(State(api): State<Arc<Api>>) -> impl IntoResponse {
    let page = match api.directory.relay_location() {
        RelayLocation::InProcess(service) => match service.members() {
            // A router for a single outbox omits the `outbox` label that a service's metrics have.
            [only] if api.directory.is_single() => only.health.metrics(),
            _ => service.metrics(),
        },
        RelayLocation::Tenants(tenants) => tenants.metrics(),
        RelayLocation::OtherProcesses => String::new(),
    };

    ([(CONTENT_TYPE, metrics::CONTENT_TYPE)], page)
}

const fn status_code(is_healthy: bool) -> StatusCode {
    if is_healthy { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use outbox_testkit::memory::{Call, Fault, Hold, MemoryPublisher, MemoryStore};
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::http::Auth;
    use crate::http::directory::{Deployment, Directory};
    use crate::pg_relay::health::STUCK_AFTER;
    use crate::service::ServiceHealth;
    use crate::{PgRelayHealth, Relay, RouteConfig};

    #[tokio::test(start_paused = true)]
    async fn stuck_route_fails_the_liveness_probe() {
        let (store, hangs) = (MemoryStore::new(), Hold::new());
        store.script(Call::Acquire, Fault::HoldBefore(hangs.clone()));
        let publisher = Arc::new(MemoryPublisher::new());
        let relay = Relay::builder(Arc::new(store)).publish(RouteConfig::new("orders"), publisher).build();
        let relay = relay.expect("a valid config");
        let (mut health, shutdown) = (relay.health().routes()[0].clone(), CancellationToken::new());
        let database = outbox_pg::PgConfig::new("postgres://127.0.0.1/a");
        let sampler = outbox_pg::Sampler::new(&database).expect("valid");
        let (doorbell, sample_handle, retention) = (None, sampler.latest(), None);
        let probes = PgRelayHealth {
            subject: None,
            name: "relay".into(),
            has_database_metrics: false,
            components: Arc::default(),
            relay: relay.health(),
            shutdown: shutdown.clone(),
            doorbell,
            sample_handle,
            retention,
            capture: None,
        };
        let service = ServiceHealth::of_relay(database, probes);
        let directory = Directory::new(Deployment::Service { outboxes: Vec::new(), health: Some(service) });
        let api = Arc::new(Api::new(directory, Auth::from_extension()));
        let ask = async || livez(State(Arc::clone(&api))).await;
        let running = tokio::spawn(relay.run(shutdown.clone().cancelled_owned()));
        hangs.reached().await;
        assert_eq!(ask().await.0, StatusCode::OK);
        tokio::time::advance(STUCK_AFTER + Duration::from_secs(1)).await;
        let (code, Json(live)) = ask().await;
        assert!(code == StatusCode::SERVICE_UNAVAILABLE && !live.live && !live.routes[0].live);
        hangs.release();
        while !health.changed().await.expect("the route is running").owner {}
        assert_eq!(ask().await.0, StatusCode::OK);
        shutdown.cancel();
        running.await.expect("no panic").expect("a clean shutdown");
        assert_eq!(ask().await.0, StatusCode::OK, "a requested shutdown is not a liveness failure");
    }
}
