//! The admin API under `/api/v1`. It uses its own database connections, so delivery never waits for it.
//!
//! Every request, even one for an unknown path, passes through [`guard`] before it reaches a handler.
//!
//! Without a default outbox, a request that selects none returns 400. Only `/status` then describes the first outbox.
//! Without `?outbox`, it also lists the problems of the others. A blocked event is not a dead letter, so a dead-letter
//! request for its ID returns 404.
//!
//! The default token file is named after the configuration file, and must have the same owner. A token file is read for
//! each request, but the default one must exist when the relay starts. While a file is missing or invalid, its token is
//! refused, and the log says why. The API sends no CORS headers.
//!
//! # Limits
//!
//! | Resource | Limit |
//! |---|---|
//! | Database connections | 2, outside `max_connections`; further requests wait 5 s, then receive 429 |
//! | Database requests | 10 per second, burst 20, then 429; each opens a connection |
//! | `/readyz` without a relay in the process | Exempt: 1 more connection, and a result is reused for 1 s |
//! | Response time | 25 s, including up to 20 s waiting for another operator |
//! | Headers; body | 16 KiB; 64 KiB, enough for 1,000 event ids |
//! | Event search; displayed event | 0.7 s, then a cursor; 65,536 characters of payload |
//! | Displayed dead letter | 8 MiB, to bound memory; use the CLI for larger ones |
//!
//! With many outboxes, the API's connections count toward `outboxes.max_connections`.

mod access;
mod body;
mod call;
mod error;
mod extract;
mod filtered;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzzing;
mod handlers;
mod limiter;
mod openapi;
mod request;
mod schema;
mod state;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::header::{CACHE_CONTROL, CONTENT_LENGTH, X_CONTENT_TYPE_OPTIONS};
use axum::http::{HeaderMap, StatusCode};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};

pub(super) use self::access::{Access, Role};
pub(super) use self::body::read as read_body;
pub(super) use self::call::{AllOutboxesCall, BatchResult, OutboxCall};
pub(super) use self::error::ApiError;
pub(super) use self::state::Api;
use crate::admin::escape;

const PREFIX: &str = "/api/v1";

/// The size limit for a request's headers. It leaves room for those that proxies add.
const MAX_HEADER_BYTES: usize = 16 * 1024;

const UNKNOWN_PATH: &str = "path: not found; see /api/v1/openapi.json";
const WRONG_METHOD: &str = "method: not allowed for this path; see the `Allow` header and /api/v1/openapi.json";

/// The ASCII control character DEL. A JSON text whose bytes are all below it needs no further escaping: it is printable
/// ASCII, because JSON already escapes the other ASCII control characters.
const DELETE: u8 = 0x7f;

pub(super) fn router(api: Arc<Api>) -> Router {
    let routes = handlers::router()
        .method_not_allowed_fallback(async || ApiError::new(StatusCode::METHOD_NOT_ALLOWED, WRONG_METHOD))
        .fallback(async || ApiError::new(StatusCode::NOT_FOUND, UNKNOWN_PATH))
        .layer(from_fn_with_state(Arc::clone(&api), guard));

    // As a nested service, the API also receives unknown paths under its prefix, and answers them with its fallback.
    Router::new().nest_service(PREFIX, routes.with_state(api))
}

/// The middleware that authorizes every request, and adds the common headers and escaping to every response.
async fn guard(State(api): State<Arc<Api>>, mut request: Request, next: Next) -> Response {
    let response = match admit(&api, &mut request) {
        Ok(()) => next.run(request).await,
        Err(error) => error.into_response(),
    };

    let headers = [(CACHE_CONTROL, "no-store"), (X_CONTENT_TYPE_OPTIONS, "nosniff")];
    (headers, escape_body(response).await).into_response()
}

/// Checks that a request is allowed, and selects the outbox that it names.
fn admit(api: &Api, request: &mut Request) -> Result<(), ApiError> {
    check_header_size(request.headers())?;

    let role = api.authorize(request)?;
    if !request.method().is_safe() {
        role.require_write()?;
    }

    match take_outbox_parameter(request)? {
        Some(name) => api.select(request, &name),
        None => Ok(()),
    }
}

fn check_header_size(headers: &HeaderMap) -> Result<(), ApiError> {
    let size: usize = headers.iter().map(|(name, value)| name.as_str().len() + value.len()).sum();
    if size > MAX_HEADER_BYTES {
        let text = format!("headers: exceed {MAX_HEADER_BYTES} bytes; send fewer or shorter headers");
        return Err(ApiError::new(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, text));
    }
    Ok(())
}

/// Removes the `outbox` query parameter from the request, and returns its value. Every endpoint accepts it, but the
/// handlers would reject it as an unknown field.
fn take_outbox_parameter(request: &mut Request) -> Result<Option<String>, ApiError> {
    let query = request.uri().query().unwrap_or_default();
    let (outbox_pairs, other_pairs): (Vec<&str>, Vec<&str>) =
        query.split('&').partition(|pair| pair.starts_with("outbox="));

    let name: String = match outbox_pairs[..] {
        [] => return Ok(None),
        // Decode the value of this one `outbox=VALUE` pair.
        [pair] => form_urlencoded::parse(pair.as_bytes()).map(|(_, value)| value).collect(),
        _ => return Err(ApiError::new(StatusCode::BAD_REQUEST, "outbox: duplicate parameter; specify it once")),
    };

    let mut uri = request.uri().path().to_owned();
    if !other_pairs.is_empty() {
        uri.push('?');
        uri.push_str(&other_pairs.join("&"));
    }
    *request.uri_mut() = uri.parse().map_err(|_| ApiError::new(StatusCode::BAD_REQUEST, "query: is not valid"))?;

    Ok(Some(name))
}

/// Escapes the control and bidirectional formatting characters that JSON allows in strings, because responses are often
/// printed to a terminal.
async fn escape_body(response: Response) -> Response {
    let (mut head, body) = response.into_parts();

    // The handlers produce the whole body in memory, so reading it cannot fail.
    let bytes = axum::body::to_bytes(body, usize::MAX).await.unwrap_or_default();
    if bytes.iter().all(|byte| *byte < DELETE) {
        return Response::from_parts(head, bytes.into());
    }

    let json = escape::json(&String::from_utf8_lossy(&bytes));
    head.headers.remove(CONTENT_LENGTH);
    Response::from_parts(head, json.into())
}
