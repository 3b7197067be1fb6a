//! The extractors through which the handlers of the API and the console reach the database.
//!
//! A router can serve several outboxes. A handler takes an [`OutboxCall`] if it acts on one of them, and an
//! [`AllOutboxesCall`] if it may read them all. It then builds a future that uses an `AdminService` (the implementation
//! of all operator actions), and passes the future to `run`, which applies the rate, concurrency and time limits. Those
//! futures are large, so they are boxed to keep the handlers' futures small.
//!
//! The extractors do not authorize a request. Middleware does that before the handler runs.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{ConnectInfo, FromRequestParts};
use axum::http::StatusCode;
use axum::http::request::Parts;
use outbox_core::rfc3339_micros;
use serde::Serialize;
use tokio::time::Instant;
use utoipa::ToSchema;

use super::error::ApiError;
use super::state::{Api, Selected};
use crate::admin::routes::RouteChanged;
use crate::admin::{Action, AdminError, AdminService, Change, RouteChange};
use crate::http::deadline::Deadline;
use crate::http::directory::{Directory, Outbox};

/// Request timeout. It exceeds the 20 s for which a change may wait for another operator's lock.
const TIMEOUT: Duration = Duration::from_secs(25);

/// Extra time for sending the response.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);

const TIMED_OUT: &str = "database request timed out; check whether the change was applied before retrying";
const NO_OUTBOX: &str = "outbox: is required; add `?outbox=NAME` with a name from /api/v1/outboxes";

/// One request's access to one outbox.
pub(crate) struct OutboxCall {
    all: AllOutboxesCall,
    /// The outbox that the request names, or else the default one.
    pub(crate) outbox: Arc<Outbox>,
    /// Set if the application that mounts this router authenticates its users. The audit log then records this name
    /// instead of the `actor` that the request gives.
    authenticated_user: Option<String>,
}

impl OutboxCall {
    pub(crate) fn directory(&self) -> &Directory {
        self.all.directory()
    }

    /// Returns the admin service. Await its operations through [`Self::run`], which applies the API's limits.
    pub(crate) fn admin(&self) -> AdminService {
        self.directory().admin(&self.outbox)
    }

    /// See [`AllOutboxesCall::run`].
    pub(crate) fn run<T>(
        &self,
        operation: impl Future<Output = Result<T, AdminError>>,
    ) -> impl Future<Output = Result<T, ApiError>> {
        self.all.run(operation)
    }

    /// Pauses or resumes a route.
    pub(crate) async fn change_route(&self, change: RouteChange) -> Result<RouteChanged, ApiError> {
        let change = RouteChange { actor: self.authenticated_user.clone().or(change.actor), ..change };
        self.run(self.admin().change_route(change)).await
    }

    /// Applies a change to one batch of the events that it selects. The client sends another request for the next
    /// batch.
    pub(crate) async fn apply_batch(&self, action: Action, change: Change) -> Result<BatchResult, ApiError> {
        let change = Change { actor: self.authenticated_user.clone().or(change.actor), ..change };
        // Validate first, so that an invalid request does not count against the rate limit.
        change.validate(action)?;

        self.run(Box::pin(self.run_one_batch(action, change))).await
    }

    async fn run_one_batch(&self, action: Action, change: Change) -> Result<BatchResult, AdminError> {
        let mut warnings = change.warnings();

        // Each step of a job is one batch.
        let mut job = self.admin().start_job(action, change).await?;
        warnings.extend_from_slice(job.warnings());
        job.step().await?;
        let progress = job.progress();

        // Only the request for the next batch needs `until`.
        let until = if progress.next.is_some() { progress.began_at.map(rfc3339_micros) } else { None };
        let suggested_fix = job.rejected_rows_advice();
        let skipped = progress.rejected.iter().map(|row| format!("{row}; {suggested_fix}")).collect();
        let not_reached = progress.not_reached.clone();
        Ok(BatchResult { affected: progress.affected, next: progress.next, until, skipped, not_reached, warnings })
    }
}

impl FromRequestParts<Arc<Api>> for OutboxCall {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, api: &Arc<Api>) -> Result<Self, ApiError> {
        let all = AllOutboxesCall::new(parts, api);
        let outbox = match &all.selected {
            Some(outbox) => Arc::clone(outbox),
            None => Arc::new(api.directory.default_outbox().ok_or_else(no_outbox)?.clone()),
        };

        Ok(Self { all, outbox, authenticated_user: api.external_user_name(&parts.extensions) })
    }
}

/// One request's access to every outbox.
pub(crate) struct AllOutboxesCall {
    api: Arc<Api>,
    /// The outbox that the request names.
    pub(crate) selected: Option<Arc<Outbox>>,
    /// The standalone relay's HTTP server closes a connection at this deadline, which a slow request must extend.
    /// `None` if the router is mounted in an application's own server.
    deadline: Option<Deadline>,
}

impl AllOutboxesCall {
    fn new(parts: &Parts, api: &Arc<Api>) -> Self {
        let deadline = parts.extensions.get::<ConnectInfo<Deadline>>().map(|ConnectInfo(deadline)| deadline.clone());
        let selected = parts.extensions.get::<Selected>().map(|Selected(outbox)| Arc::clone(outbox));
        Self { api: Arc::clone(api), selected, deadline }
    }

    pub(crate) fn directory(&self) -> &Directory {
        &self.api.directory
    }

    /// Returns the outbox for an endpoint that must report on one, even if there is no default.
    pub(crate) fn default_or_first_outbox(&self) -> Result<&Outbox, ApiError> {
        self.directory().default_or_first_outbox().ok_or_else(no_outbox)
    }

    /// Runs an operation within the API's limits. The operation counts as one connection, so it must not use two at
    /// once.
    pub(crate) async fn run<T>(&self, operation: impl Future<Output = Result<T, AdminError>>) -> Result<T, ApiError> {
        let limited = Box::pin(async {
            let _permit = self.api.limiter.acquire().await?;

            // A relay that serves many outboxes (tenants) has a connection budget, which the API shares.
            let _connection = match self.directory().tenants() {
                Some(tenants) => Some(tenants.budget().reserve().await),
                None => None,
            };

            operation.await.map_err(ApiError::from)
        });

        self.with_timeout(limited).await
    }

    /// Runs the query of the readiness probe, outside the API's limits, unless another probe has just done so.
    pub(crate) async fn probe(&self, query: impl Future<Output = Result<(), AdminError>>) -> Result<(), ApiError> {
        let query = Box::pin(async { query.await.map_err(ApiError::from) });
        self.with_timeout(self.api.probe_cache.get_or_run(query)).await
    }

    async fn with_timeout<T>(&self, operation: impl Future<Output = Result<T, ApiError>>) -> Result<T, ApiError> {
        if let Some(deadline) = &self.deadline {
            deadline.extend(Instant::now() + TIMEOUT + SEND_TIMEOUT);
        }

        match tokio::time::timeout(TIMEOUT, operation).await {
            Ok(result) => result,
            Err(_) => Err(ApiError::new(StatusCode::SERVICE_UNAVAILABLE, TIMED_OUT)),
        }
    }
}

impl FromRequestParts<Arc<Api>> for AllOutboxesCall {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, api: &Arc<Api>) -> Result<Self, ApiError> {
        Ok(Self::new(parts, api))
    }
}

// The result of applying a change to one batch.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Changed)]
pub(crate) struct BatchResult {
    pub(crate) affected: u64,
    /// Present if more events may remain. Repeat the request with this value as `after`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) next: Option<i64>,
    /// Send this value with `after` to exclude events added since the first request.
    #[serde(skip_serializing_if = "Option::is_none")]
    until: Option<String>,
    /// Invalid dead letters or history rows that were skipped, each with a suggested fix.
    #[serde(rename = "unfit", skip_serializing_if = "Vec::is_empty")]
    pub(crate) skipped: Vec<String>,
    /// Relays that may still send discarded events, each with a remedy.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) not_reached: Vec<String>,
    /// Problems that do not prevent the change, such as events that arrive out of order, blocked events that a change
    /// to dead letters leaves out, or a reason over 500 characters. Read them first with `dry_run`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    warnings: Vec<String>,
}

fn no_outbox() -> ApiError {
    ApiError::new(StatusCode::BAD_REQUEST, NO_OUTBOX)
}
