//! The HTTP server. `/livez`, `/readyz` and `/metrics` respond from memory; the API and the console query the database.

pub(crate) mod api;
mod console;
mod listener;

use std::net::SocketAddr;
use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::IntoResponse;
use axum::routing::get;
use axum::{Extension, Json};
use outbox_core::rfc3339_micros;
use serde::Serialize;
use tokio::net::TcpListener;

use self::listener::{BoundedListener, Deadline};
use crate::failure::Failure;
use crate::metrics;
use crate::pg_relay::health::is_route_live;
use crate::settings::Settings;
use crate::{PgRelayHealth, RouteHealth, Unrouted};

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
    reason: Option<&'static str>,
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

/// Binds early, so that a port in use fails startup.
pub(crate) async fn bind(address: SocketAddr) -> Result<TcpListener, Failure> {
    TcpListener::bind(address).await.map_err(|error| {
        Failure::Failed(format!(
            "admin.listen: cannot listen on {address}: {error}; choose another port, or \"off\" for no probes"
        ))
    })
}

/// Serves until the process exits.
pub(crate) async fn serve(
    listener: TcpListener,
    probes: PgRelayHealth,
    settings: Arc<Settings>,
) -> std::io::Result<()> {
    let is_loopback = listener.local_addr()?.ip().is_loopback();
    let (api, samples) = (Arc::new(api::Api::new(settings, is_loopback)), Arc::<console::Samples>::default());
    let probes = Arc::new(probes);
    let app = axum::Router::new().route("/livez", get(livez)).route("/readyz", get(readyz));
    let app = app.route("/metrics", get(scrape)).with_state(Arc::clone(&probes));
    let pages = console::router(Arc::clone(&api), Arc::clone(&samples)).layer(Extension(Arc::clone(&probes)));
    let app = app.merge(api::router(api)).merge(pages);
    let server = axum::serve(BoundedListener::new(listener), app.into_make_service_with_connect_info::<Deadline>());
    tokio::select! {
        result = server => result,
        never = samples.record(&probes.relay, &probes.figures) => match never {},
    }
}

async fn livez(State(probes): State<Arc<PgRelayHealth>>) -> (StatusCode, Json<Live>) {
    let live = |route: &RouteHealth| {
        let live = is_route_live(route);
        RouteLive { route: route.name().to_owned(), live }
    };
    let routes: Vec<RouteLive> = probes.relay.routes().iter().map(live).collect();
    let live = probes.is_live();
    (code(live), Json(Live { live, routes }))
}

async fn readyz(State(probes): State<Arc<PgRelayHealth>>) -> (StatusCode, Json<Ready>) {
    let ready = |route: &RouteHealth| {
        let status = route.status();
        let reason = status.not_ready();
        let (route, owner, buckets) = (route.name().to_owned(), status.owner, status.buckets);
        let locked = (status.locked > 0).then_some(status.locked);
        RouteReady { route, ready: reason.is_none(), owner, buckets, standby: status.standby, locked, reason }
    };
    let routes: Vec<RouteReady> = probes.relay.routes().iter().map(ready).collect();
    let unrouted = probes.relay.unrouted().map(UnroutedEvent::from);
    let stopping = probes.shutdown.is_cancelled();
    let capture = probes.capture_problem().map(|error| error.to_string());
    let state = if probes.capture_halted().is_some() { "capture is halted" } else { "capture is not running" };
    let reason = if stopping { Some("shutting down") } else { capture.as_ref().map(|_| state) };
    let ready = reason.is_none() && routes.iter().all(|route| route.ready);
    (code(ready), Json(Ready { ready, reason, routes, capture, unrouted }))
}

async fn scrape(State(probes): State<Arc<PgRelayHealth>>) -> impl IntoResponse {
    ([(CONTENT_TYPE, metrics::CONTENT_TYPE)], probes.metrics())
}

const fn code(good: bool) -> StatusCode {
    if good { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }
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
            relay: relay.health(),
            shutdown: shutdown.clone(),
            doorbell,
            figures,
            retention,
            capture: None,
        };
        let probes = Arc::new(probes);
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
