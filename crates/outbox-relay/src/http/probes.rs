//! `/livez`, `/readyz` and `/metrics`. With a relay in the process, they respond from memory.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use outbox_core::rfc3339_micros;
use serde::Serialize;
use serde_json::json;

use super::api::{Api, Call};
use super::directory::Directory;
use super::outboxes::{self, code};
use crate::metrics;
use crate::pg_relay::health::is_route_live;
use crate::service::Member;
use crate::{PgRelayHealth, RouteHealth, Unrouted};

#[derive(Debug)]
pub(super) struct Probes {
    pub(super) relay: Option<PgRelayHealth>,
    /// Whether anonymous callers get metrics and details.
    pub(super) is_public: bool,
    pub(super) api: Arc<Api>,
}

/// A relay in this process.
struct Probed {
    relay: PgRelayHealth,
    /// Set if the relay has queued destinations.
    directory: Option<Arc<dyn Directory>>,
}

impl Probed {
    fn queues(&self) -> impl Iterator<Item = &Member> {
        self.directory.iter().flat_map(|directory| directory.queues())
    }

    /// Returns the relay and the relays of its queues.
    fn all(&self) -> impl Iterator<Item = &PgRelayHealth> {
        std::iter::once(&self.relay).chain(self.queues().map(|queue| &queue.health))
    }

    fn routes(&self) -> impl Iterator<Item = &RouteHealth> {
        self.all().flat_map(|health| health.relay.routes())
    }
}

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

#[derive(Debug, Serialize)]
struct Ready {
    ready: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<String>,
    routes: Vec<RouteReady>,
    /// Why capture is not copying events.
    #[serde(skip_serializing_if = "Option::is_none")]
    capture: Option<String>,
    /// The first event that matches no route. Does not affect readiness.
    #[serde(skip_serializing_if = "Option::is_none")]
    unrouted: Option<UnroutedEvent>,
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
        let Unrouted { id, event_id, aggregate_type, event_type, created_at } = event;
        let (event_id, created_at) = (event_id.to_string(), rfc3339_micros(created_at));
        Self { id, event_id, aggregate_type, event_type, created_at }
    }
}

#[derive(Debug, Serialize)]
struct RouteReady {
    route: String,
    ready: bool,
    /// Whether this relay owns any buckets. Does not affect readiness.
    owner: bool,
    buckets: usize,
    /// Set while waiting for relays with different routes to stop. Does not affect readiness.
    #[serde(skip_serializing_if = "Option::is_none")]
    standby: Option<String>,
    /// Published events that another session has locked. The relay is ready until they fill the window.
    #[serde(skip_serializing_if = "Option::is_none")]
    locked: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<String>,
}

pub(super) fn router(Probes { relay, is_public, api }: Probes) -> Router {
    let directory = api.outboxes().map(|outboxes| Arc::clone(&outboxes.health));
    let main = directory.as_ref().and_then(|directory| Some(directory.main()?.health.clone()));
    let router = match (relay.or(main), directory) {
        (Some(relay), directory) => {
            let router = Router::new().route("/livez", get(livez)).route("/readyz", get(readyz));
            router.route("/metrics", get(scrape)).with_state(Arc::new(Probed { relay, directory }))
        }
        (None, Some(directory)) => outboxes::probes(directory),
        (None, None) => {
            let live = async || Json(Live { live: true, routes: Vec::new() });
            Router::new().route("/livez", get(live)).route("/readyz", get(database_ready)).with_state(Arc::clone(&api))
        }
    };
    if is_public { router } else { router.route_layer(from_fn_with_state(api, hide_details)) }
}

/// Gives unauthorized callers only a probe's status code, which is all that orchestrators need, and no metrics.
async fn hide_details(State(api): State<Arc<Api>>, request: Request, next: Next) -> Response {
    match api.authorize(&request) {
        Ok(_) => next.run(request).await,
        Err(error) if request.uri().path().ends_with("/metrics") => error.into_response(),
        Err(_) => next.run(request).await.status().into_response(),
    }
}

/// Without a relay, readiness means that the outbox can be read.
async fn database_ready(call: Call) -> (StatusCode, Json<serde_json::Value>) {
    match call.run(call.admin().ping()).await {
        Ok(_) => (StatusCode::OK, Json(json!({ "ready": true, "routes": [] }))),
        Err(error) => (error.status, Json(json!({ "ready": false, "reason": error.error, "routes": [] }))),
    }
}

async fn livez(State(probed): State<Arc<Probed>>) -> (StatusCode, Json<Live>) {
    let live = |route: &RouteHealth| {
        let live = is_route_live(route);
        RouteLive { route: route.name().to_owned(), live }
    };
    let routes: Vec<RouteLive> = probed.routes().map(live).collect();
    let live = probed.all().all(PgRelayHealth::is_live);
    (code(live), Json(Live { live, routes }))
}

async fn readyz(State(probed): State<Arc<Probed>>) -> (StatusCode, Json<Ready>) {
    let ready = |route: &RouteHealth| {
        let status = route.status();
        let reason = status.not_ready();
        let (route, owner, buckets) = (route.name().to_owned(), status.owner, status.buckets);
        let locked = (status.locked > 0).then_some(status.locked);
        RouteReady { route, ready: reason.is_none(), owner, buckets, standby: status.standby, locked, reason }
    };
    let routes: Vec<RouteReady> = probed.routes().map(ready).collect();
    let probes = &probed.relay;
    let unrouted = probes.relay.unrouted().map(UnroutedEvent::from);
    let stopping = probes.shutdown.is_cancelled();
    let capture = probes.capture_problem().map(|error| error.to_string());
    let state = if probes.capture_halted().is_some() { "capture is halted" } else { "capture is not running" };
    let reason = if stopping { Some("shutting down") } else { capture.as_ref().map(|_| state) };
    let reason = reason.map(str::to_owned).or_else(|| Some(probes.components.not_ready()?.to_string()));
    let ready = probes.is_ready() && probed.queues().all(|queue| queue.not_ready().is_none());
    (code(ready), Json(Ready { ready, reason, routes, capture, unrouted }))
}

async fn scrape(State(probed): State<Arc<Probed>>) -> impl IntoResponse {
    let page = probed.directory.as_ref().map_or_else(|| probed.relay.metrics(), |directory| directory.metrics());
    ([(CONTENT_TYPE, metrics::CONTENT_TYPE)], page)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use outbox_testkit::memory::{Call, Fault, Hold, MemoryPublisher, MemoryStore};
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::pg_relay::health::STUCK_AFTER;
    use crate::{Relay, RouteConfig};

    #[tokio::test(start_paused = true)]
    async fn stuck_route_fails_the_liveness_probe() {
        let (store, hangs) = (MemoryStore::new(), Hold::new());
        store.script(Call::Acquire, Fault::HoldBefore(hangs.clone()));
        let publisher = Arc::new(MemoryPublisher::new());
        let relay = Relay::builder(Arc::new(store)).route(RouteConfig::new("orders"), publisher).build();
        let relay = relay.expect("a valid config");
        let (health, shutdown) = (relay.health().routes()[0].clone(), CancellationToken::new());
        let sampler = outbox_pg::Sampler::new(&outbox_pg::PgConfig::new("postgres://127.0.0.1/a")).expect("valid");
        let (doorbell, figures, retention) = (None, sampler.latest(), None);
        let probes = PgRelayHealth {
            name: "relay".into(),
            is_sampled: false,
            components: Arc::default(),
            relay: relay.health(),
            shutdown: shutdown.clone(),
            doorbell,
            figures,
            retention,
            capture: None,
        };
        let probes = Arc::new(Probed { relay: probes, directory: None });
        let ask = async || livez(State(Arc::clone(&probes))).await;
        let running = tokio::spawn(relay.run(shutdown.clone().cancelled_owned()));
        hangs.reached().await;
        assert_eq!(ask().await.0, StatusCode::OK);
        tokio::time::advance(STUCK_AFTER + Duration::from_secs(1)).await;
        let (code, Json(live)) = ask().await;
        assert!(code == StatusCode::SERVICE_UNAVAILABLE && !live.live && !live.routes[0].live);
        hangs.release();
        let mut status = health.watch();
        status.wait_for(|status| status.owner).await.expect("the route is running");
        assert_eq!(ask().await.0, StatusCode::OK);
        shutdown.cancel();
        running.await.expect("no panic").expect("a clean shutdown");
        assert_eq!(ask().await.0, StatusCode::OK, "a requested shutdown is not a liveness failure");
    }
}
