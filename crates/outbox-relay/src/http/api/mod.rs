//! The API for programs, under `/api/v1`: what the commands do about status, waiting, blocked, scheduled and published
//! events and dead letters, as the same JSON. `openapi.json` describes it.
//!
//! It takes nothing from the relay beside it: connections of its own, opened when they are needed, a few requests at a time,
//! and an end to each.

mod access;
mod ask;
mod body;
#[cfg(test)]
mod description_tests;
mod fields;
mod pace;
mod question;
mod refusal;

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{ConnectInfo, Request, State};
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodFilter, on};
use tokio::time::Instant;

use self::access::Access;
use self::fields::Fields;
use self::pace::Pace;
use self::question::{Operation, Question};
use self::refusal::Refusal;
use super::listener::Stay;
use crate::settings::{Problem, Settings};

/// Where the API is. What would break its callers gets another number.
const PREFIX: &str = "/api/v1";

/// The longest time for an answer. The server ends a change that waits for another operator after 20 s, and its answer
/// should still arrive.
const ANSWER_WITHIN: Duration = Duration::from_secs(25);

/// For the way of an answer after that.
const ON_ITS_WAY: Duration = Duration::from_secs(5);

/// The longest head of a request, names and values: proxies add some, and a token has 512 bytes at most.
const MAX_HEAD_BYTES: usize = 16 * 1024;

const DESCRIPTION: &str = include_str!("openapi.json");

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verb {
    Get,
    Post,
}

/// Every operation. `openapi.json` has the same: a test compares them.
const OPERATIONS: [(Verb, &str, Operation); 14] = [
    (Verb::Get, "/openapi.json", Operation::Describe),
    (Verb::Get, "/status", Operation::Status),
    (Verb::Get, "/retries", Operation::Retries),
    (Verb::Get, "/blocked", Operation::Blocked),
    (Verb::Post, "/blocked/retry", Operation::RetryBlocked),
    (Verb::Post, "/blocked/skip", Operation::SkipBlocked),
    (Verb::Get, "/dead-letters", Operation::DeadLetters),
    (Verb::Get, "/dead-letters/{event_id}", Operation::DeadLetter),
    (Verb::Post, "/dead-letters/redrive", Operation::Redrive),
    (Verb::Post, "/dead-letters/discard", Operation::Discard),
    (Verb::Get, "/scheduled", Operation::Scheduled),
    (Verb::Post, "/scheduled/cancel", Operation::CancelScheduled),
    (Verb::Post, "/history/replay", Operation::Replay),
    (Verb::Post, "/history/purge", Operation::Purge),
];

/// What the API needs to answer.
#[derive(Debug)]
pub(crate) struct Api {
    settings: Arc<Settings>,
    /// Only this machine reaches the listener.
    is_loopback: bool,
    pace: Pace,
}

impl Api {
    pub(crate) fn new(settings: Arc<Settings>, is_loopback: bool) -> Self {
        Self { settings, is_loopback, pace: Pace::new() }
    }

    /// The routes of the API, to stand beside others.
    pub(crate) fn router(self) -> Router {
        let api = Arc::new(self);
        let mut routes = Router::new();
        for (verb, path, operation) in OPERATIONS {
            let filter = if verb == Verb::Get { MethodFilter::GET } else { MethodFilter::POST };
            let api = Arc::clone(&api);
            let answer = move |ConnectInfo(stay): ConnectInfo<Stay>, request: Request| {
                let api = Arc::clone(&api);
                async move { api.answer(verb, operation, &stay, request).await }
            };
            routes = routes.route(path, on(filter, answer));
        }
        let unknown = async || Refusal::new(StatusCode::NOT_FOUND, UNKNOWN_PATH);
        let other_method = async || Refusal::new(StatusCode::METHOD_NOT_ALLOWED, OTHER_METHOD);
        let routes = routes.method_not_allowed_fallback(other_method).fallback(unknown);
        // As a service it keeps all that begins so to itself, unknown paths too.
        Router::new().nest_service(PREFIX, routes.layer(from_fn_with_state(api, guard)))
    }

    async fn answer(
        &self,
        verb: Verb,
        operation: Operation,
        stay: &Stay,
        request: Request,
    ) -> Result<Response, Refusal> {
        let (head, body) = request.into_parts();
        let fields = match verb {
            Verb::Get => Fields::from_query(head.uri.query().unwrap_or_default())?,
            Verb::Post => {
                body::must_be_json(&head.headers)?;
                if head.uri.query().is_some() {
                    return Err(Problem::new("query", "not allowed on POST requests")
                        .remedy("send the fields in the body")
                        .into());
                }
                Fields::from_json(&body::read(body).await?)?
            }
        };
        let name = head.uri.path().rsplit('/').next().unwrap_or_default();
        let Some(question) = Question::read(operation, name, fields)? else {
            return Ok(([(CONTENT_TYPE, "application/json")], DESCRIPTION).into_response());
        };
        stay.until(Instant::now() + ANSWER_WITHIN + ON_ITS_WAY);
        let asked = async {
            let _place = self.pace.place().await?;
            ask::ask(&self.settings, question).await
        };
        let late = |_| Refusal::new(StatusCode::SERVICE_UNAVAILABLE, TOO_LATE);
        tokio::time::timeout(ANSWER_WITHIN, asked).await.map_err(late)?
    }
}

/// What each operation refuses about a query or a body; for `fuzz/`.
#[cfg(feature = "fuzzing")]
pub(crate) fn refusals(query: &str, body: &[u8]) -> Vec<String> {
    let read = |(verb, _, operation): (Verb, &str, Operation)| {
        let fields = if verb == Verb::Get { Fields::from_query(query) } else { Fields::from_json(body) };
        match fields.and_then(|fields| Question::read(operation, query, fields)) {
            Ok(Some(Question::Change(change))) => {
                assert_ne!(change.which.all, change.which.names_some(), "all and some, or neither");
                None
            }
            Ok(_) => None,
            Err(problem) => Some(problem.to_string()),
        }
    };
    OPERATIONS.into_iter().filter_map(read).collect()
}

const UNKNOWN_PATH: &str = "path: not found; see /api/v1/openapi.json";
const OTHER_METHOD: &str = "method: not allowed for this path; see the `Allow` header and /api/v1/openapi.json";
const TOO_LATE: &str = "database request timed out; check whether the change was applied before retrying";

/// Before everything else: who asks, and how much. Behind it: what holds for all answers.
async fn guard(State(api): State<Arc<Api>>, request: Request, next: Next) -> Response {
    let access = Access { token: api.settings.admin.token.as_ref(), is_loopback: api.is_loopback };
    let allowed = is_short(request.headers()).and_then(|()| access.check(request.uri(), request.headers()));
    let mut response = match allowed {
        Ok(()) => next.run(request).await,
        Err(refusal) => refusal.into_response(),
    };
    let headers = response.headers_mut();
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

fn is_short(headers: &HeaderMap) -> Result<(), Refusal> {
    let bytes: usize = headers.iter().map(|(name, value)| name.as_str().len() + value.len()).sum();
    if bytes <= MAX_HEAD_BYTES {
        return Ok(());
    }
    let text = format!("headers: exceed {MAX_HEAD_BYTES} bytes; send fewer or shorter headers");
    Err(Refusal::new(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, text))
}
