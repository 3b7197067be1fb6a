//! The web console under `/ui/`: server-rendered pages that share the API's admin service, access rules and limits.
//!
//! With a single outbox, its pages are directly in `/ui/`. With a service or tenants, each outbox has the same pages in
//! `/ui/outboxes/NAME/`, and `/ui/` shows them all. Every link is relative, so the console works under any path prefix.
//!
//! Every route in [`pages`] passes through `guard::authenticated`. Only those in [`public_routes`] do not.
//!
//! Templates escape every value, and nothing here calls `from_already_escaped`. The content security policy is a second
//! defence.
//!
//! Rows are selected by event ID, so a selection includes any other event in that state with the same ID. A bulk change
//! ignores events that fail after its preview. Pending events can be discarded only if they are unrouted.
//!
//! The keys are `/` to search, `1` to `5` to switch pages, and `j` or `k` to select a row. A link that ends in
//! `#name=NAME&token=TOKEN` signs in by itself, but can stay in the browser's history.
//!
//! The search shows an event at the destinations of the current routes, so one that was added later is shown as if it
//! had the event.

mod audit;
mod change;
mod chart;
mod dead_letters;
mod event;
mod event_cells;
mod event_list;
mod events;
mod format;
mod guard;
mod incidents;
mod layout;
mod locate;
mod login;
mod names;
mod navigation;
mod operations;
mod outboxes;
mod overview;
mod params;
mod places;
mod problems;
mod route;
mod routes;
mod samples;
mod search;
mod service;
mod session;
mod sources;
mod submissions;
mod widgets;

use std::sync::Arc;

use axum::extract::OriginalUri;
use axum::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use axum::http::{StatusCode, Uri};
use axum::middleware::{from_fn_with_state, map_response};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::{MethodRouter, get, post};
use axum::{Extension, Router};

use self::layout::Page;
pub(super) use self::overview::ChartData;
use self::params::Params;
pub(super) use self::samples::Samples;
use self::submissions::Submissions;
use super::api::{Api, ApiError};
use super::directory::Directory;

const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

const STYLESHEET: &str = include_str!("assets/console.css");
const SCRIPT: &str = include_str!("assets/console.js");
const ICON: &str = include_str!("assets/icon.svg");

type Routes = Router<Arc<Api>>;

pub(super) fn router(api: Arc<Api>, chart_data: ChartData) -> Router {
    // A `route_layer` wraps only the routes that were added before it. So the guard covers the pages, and the security
    // headers cover everything.
    pages(&api.directory)
        .route_layer(Extension(Arc::new(chart_data)))
        .route_layer(Extension(Arc::new(Submissions::default())))
        .route_layer(from_fn_with_state(Arc::clone(&api), guard::authenticated))
        .merge(public_routes(&api.directory))
        .route_layer(map_response(with_security_headers))
        .with_state(api)
}

/// The routes that need an authorized user.
fn pages(directory: &Directory) -> Routes {
    if directory.is_single() {
        return outbox_pages("/ui");
    }

    let top_pages = match directory.tenants().cloned() {
        Some(tenants) => {
            Routes::new().route("/ui/", get(async move |params: Params| outboxes::page(&tenants, &params)))
        }
        None => service_pages(),
    };

    top_pages.route("/ui/{unknown}", get(async || Redirect::to("./"))).merge(outbox_pages(&outbox_prefix()))
}

/// The pages about all outboxes of a service.
fn service_pages() -> Routes {
    Routes::new()
        .route("/ui/", get(service::page))
        .route("/ui/search", get(events::search))
        .route("/ui/events", get(search::events))
        .route("/ui/event", get(search::event))
}

/// The pages about one outbox.
fn outbox_pages(prefix: &str) -> Routes {
    Routes::new()
        .route(&format!("{prefix}/"), get(overview::page))
        .route(&format!("{prefix}/search"), get(events::search))
        .route(&format!("{prefix}/events"), get(events::page))
        .route(&format!("{prefix}/event"), get(event::page))
        .route(&format!("{prefix}/dead-letters"), get(dead_letters::page))
        .route(&format!("{prefix}/change"), get(change::confirm).post(change::apply))
        .route(&format!("{prefix}/changed"), get(change::result))
        .route(&format!("{prefix}/routes"), get(routes::page))
        .route(&format!("{prefix}/route"), get(route::page))
        .route(&format!("{prefix}/route-change"), get(routes::confirm).post(routes::apply))
        .route(&format!("{prefix}/audit"), get(audit::page))
        .route(&format!("{prefix}/{{unknown}}"), get(not_found))
}

/// The routes that need no session.
fn public_routes(directory: &Directory) -> Routes {
    let routes = assets("/ui")
        .route("/", get(async |OriginalUri(uri)| redirect_below(&uri, "ui/")))
        .route("/ui", get(async |OriginalUri(uri)| redirect_below(&uri, "")))
        .route("/ui/login", post(login::sign_in).get(async || Redirect::to("./")))
        .route("/ui/logout", post(login::sign_out));
    if directory.is_single() {
        return routes;
    }

    let prefix = outbox_prefix();
    routes.route(&prefix, get(async |OriginalUri(uri)| redirect_below(&uri, ""))).merge(assets(&prefix))
}

/// Pages refer to these files by relative links, so each directory of pages has them.
fn assets(prefix: &str) -> Routes {
    Routes::new()
        .route(&format!("{prefix}/console.css"), asset("text/css; charset=utf-8", STYLESHEET))
        .route(&format!("{prefix}/console.js"), asset("text/javascript; charset=utf-8", SCRIPT))
        .route(&format!("{prefix}/icon.svg"), asset("image/svg+xml", ICON))
}

fn asset(content_type: &'static str, content: &'static str) -> MethodRouter<Arc<Api>> {
    get(move || async move { ([(CONTENT_TYPE, content_type)], content) })
}

/// Returns `/ui/outboxes/{outbox}`, the route pattern for the pages of one of several outboxes.
fn outbox_prefix() -> String {
    format!("/ui/{}{{outbox}}", outboxes::DIRECTORY)
}

/// Redirects to a path below the requested one: with `path` `ui/`, both `/admin` and `/admin/` lead to `/admin/ui/`.
///
/// The redirect is relative, and a browser resolves it against the path up to its last slash. So if the requested path
/// does not end with a slash, its last segment must be repeated.
fn redirect_below(uri: &Uri, path: &str) -> Redirect {
    match uri.path().rsplit('/').next().unwrap_or_default() {
        "" => Redirect::to(&format!("./{path}")),
        last => Redirect::to(&format!("./{last}/{path}")),
    }
}

async fn not_found() -> Page {
    Page::from(ApiError::new(StatusCode::NOT_FOUND, "This page does not exist."))
}

async fn with_security_headers(response: Response) -> Response {
    let headers = [
        (CONTENT_SECURITY_POLICY, POLICY),
        (CACHE_CONTROL, "no-store"),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        // The stricter `no-referrer` would also blank the `Origin` header, which the CSRF check reads.
        (REFERRER_POLICY, "strict-origin"),
    ];
    (headers, response).into_response()
}
