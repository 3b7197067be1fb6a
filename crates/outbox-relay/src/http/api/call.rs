//! Calls the admin service within the API's rate, concurrency and time limits.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::{ConnectInfo, FromRequestParts, Request};
use axum::http::StatusCode;
use axum::http::request::Parts;
use outbox_core::rfc3339_micros;
use outbox_pg::PgConfig;
use serde::Serialize;
use tokio::time::Instant;
use utoipa::ToSchema;

use super::access::{Access, Role};
use super::error::ApiError;
use super::limiter::Limiter;
use crate::PgRelayHealth;
use crate::admin::escape::excerpt;
use crate::admin::routes::RouteChanged;
use crate::admin::{Action, AdminError, AdminService, Change, Limits, LocalConfig, RouteChange};
use crate::http::auth::{Auth, User};
use crate::http::deadline::Deadline;
use crate::http::outboxes::Outboxes;
use crate::problems::rules::Local;

/// Request timeout. It exceeds the 20 s for which a change may wait for another operator's lock.
const TIMEOUT: Duration = Duration::from_secs(25);
const TIMED_OUT: &str = "database request timed out; check whether the change was applied before retrying";

pub(super) const ONE_OUTBOX: &str = "outbox: this relay serves a single outbox, which has no name";
const NO_OUTBOX: &str = "outbox: is required; add `?outbox=NAME` with a name from /api/v1/outboxes";

const NO_USER: &str = "the application has not authorized this request; sign in to it first";

/// Extra time for sending the response.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) type Reply<T> = Result<Json<T>, ApiError>;

/// The outbox or outboxes that the API serves.
#[derive(Debug)]
pub(crate) enum Target {
    /// The outbox, and its relay if one runs in this process.
    One(Box<PgConfig>, Option<Box<PgRelayHealth>>),
    Many(Outboxes),
}

/// A request extension: the name and settings of the outbox that the request selects, out of many.
#[derive(Debug, Clone)]
struct Selected(String, Arc<PgConfig>);

/// State shared by all requests.
#[derive(Debug)]
pub(crate) struct Api {
    target: Target,
    auth: Auth,
    local: Arc<LocalConfig>,
    limiter: Limiter,
}

impl Api {
    pub(crate) fn new(target: Target, auth: Auth, local: LocalConfig) -> Self {
        Self { target, auth, local: Arc::new(local), limiter: Limiter::new() }
    }

    pub(crate) const fn outboxes(&self) -> Option<&Outboxes> {
        if let Target::Many(outboxes) = &self.target { Some(outboxes) } else { None }
    }

    /// Makes a request act on the outbox with this name.
    pub(crate) fn select(&self, request: &mut Request, name: &str) -> Result<(), ApiError> {
        let outboxes = self.outboxes().ok_or_else(|| ApiError::new(StatusCode::NOT_FOUND, ONE_OUTBOX))?;
        let unknown =
            || ApiError::new(StatusCode::NOT_FOUND, format!("outbox: `{}` is not being served", excerpt(name)));
        request
            .extensions_mut()
            .insert(Selected(name.to_owned(), Arc::new(outboxes.config(name).ok_or_else(unknown)?)));
        Ok(())
    }

    pub(crate) fn access(&self) -> Access<'_> {
        let Auth { token, read_token, is_loopback, .. } = &self.auth;
        Access { token: token.as_ref(), read_token: read_token.as_ref(), is_loopback: *is_loopback }
    }

    /// Returns the role and name that the application gave a request, or `None` if the router uses tokens.
    pub(crate) fn external_user(&self, request: &Request) -> Option<Result<(Role, String), ApiError>> {
        self.auth.is_external.then(|| {
            let user =
                request.extensions().get::<User>().ok_or_else(|| ApiError::new(StatusCode::FORBIDDEN, NO_USER))?;
            Ok((if user.can_write { Role::Operator } else { Role::Reader }, user.name.clone()))
        })
    }

    pub(crate) fn authorize(&self, request: &Request) -> Result<Role, ApiError> {
        match self.external_user(request) {
            Some(user) => user.map(|(role, _)| role),
            None => self.access().check(request.uri(), request.headers()),
        }
    }
}

#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Changed {
    pub(crate) affected: u64,
    /// Present if more events may remain. Repeat the request with this value as `after`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) next: Option<i64>,
    /// Send this value with `after` to exclude events added since the first request.
    #[serde(skip_serializing_if = "Option::is_none")]
    until: Option<String>,
    /// Invalid dead letters or history rows that were skipped, each with a suggested fix.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) unfit: Vec<String>,
    /// Problems that did not prevent the change: a reason or actor over 500 characters, or a blank reason for a discard.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    warnings: Vec<String>,
}

/// One request's access to the admin service.
pub(crate) struct Call {
    api: Arc<Api>,
    /// The name of the selected outbox, out of many.
    pub(crate) outbox: Option<String>,
    database: PgConfig,
    relay: Local,
    /// Extends the request timeout of the binary's listener. `None` if the router is mounted in an application.
    deadline: Option<Deadline>,
    /// The user name that the application has authenticated. It overrides the request's `actor` in the audit log.
    actor: Option<String>,
}

impl FromRequestParts<Arc<Api>> for Call {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, api: &Arc<Api>) -> Result<Self, ApiError> {
        let deadline = parts.extensions.get().map(|ConnectInfo::<Deadline>(deadline)| deadline.clone());
        let actor = parts.extensions.get::<User>().filter(|_| api.auth.is_external).map(|user| user.name.clone());
        let (database, relay) = match (&api.target, parts.extensions.get::<Selected>()) {
            (Target::One(database, relay), _) => {
                (PgConfig::clone(database), relay.as_ref().map(|relay| relay.local()).unwrap_or_default())
            }
            (Target::Many(many), Some(Selected(name, database))) => {
                (PgConfig::clone(database), many.health.local(name))
            }
            (Target::Many(_), None) => return Err(ApiError::new(StatusCode::BAD_REQUEST, NO_OUTBOX)),
        };
        let outbox = parts.extensions.get().map(|Selected(name, _)| name.clone());
        Ok(Self { api: Arc::clone(api), outbox, database, relay, deadline, actor })
    }
}

impl Call {
    /// Returns the admin service. Await its operations through [`Self::run`], which applies the API's limits.
    pub(crate) fn admin(&self) -> AdminService {
        let mut queues = self.api.outboxes().into_iter().flat_map(|outboxes| outboxes.health.queues());
        // The process's routes and history are not those of a queue.
        let is_queue = queues.any(|queue| self.outbox.as_ref() == Some(&queue.name));
        let local = if is_queue { Arc::default() } else { Arc::clone(&self.api.local) };
        AdminService::new(Some(self.database.clone()), Limits::HTTP, local).with_relay(self.relay.clone())
    }

    pub(crate) async fn run<T>(&self, operation: impl Future<Output = Result<T, AdminError>>) -> Reply<T> {
        if let Some(deadline) = &self.deadline {
            deadline.extend(Instant::now() + TIMEOUT + SEND_TIMEOUT);
        }
        let limited = Box::pin(async {
            let _permit = self.api.limiter.acquire().await?;
            let _connection = match self.api.outboxes().and_then(|outboxes| outboxes.health.budget()) {
                Some(budget) => Some(budget.reserve().await),
                None => None,
            };
            Ok(Json(operation.await?))
        });
        let result = tokio::time::timeout(TIMEOUT, limited).await;
        result.map_err(|_| ApiError::new(StatusCode::SERVICE_UNAVAILABLE, TIMED_OUT))?
    }

    pub(crate) async fn change_route(&self, change: RouteChange) -> Reply<RouteChanged> {
        let change = RouteChange { actor: self.actor.clone().or(change.actor), ..change };
        self.run(self.admin().change_route(change)).await
    }

    /// Applies one batch. Invalid requests do not count against the rate limit.
    pub(crate) async fn change(&self, action: Action, change: Change) -> Reply<Changed> {
        let change = Change { actor: self.actor.clone().or(change.actor), ..change };
        change.validate(action)?;
        let batch = Box::pin(async {
            let warnings = change.warnings(action);
            let mut job = self.admin().start(action, change).await?;
            job.step().await?;
            let progress = job.progress();
            let until = progress.next.and(progress.until).map(rfc3339_micros);
            let unfit = progress.rejected.iter().map(|row| format!("{row}; {}", job.fix())).collect();
            Ok(Changed { affected: progress.affected, next: progress.next, until, unfit, warnings })
        });
        self.run(batch).await
    }
}
