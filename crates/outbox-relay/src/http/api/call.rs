//! Calls the admin service within the API's rate, concurrency and time limits.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::rejection::ExtensionRejection;
use axum::extract::{ConnectInfo, FromRequestParts};
use axum::http::StatusCode;
use axum::http::request::Parts;
use outbox_core::rfc3339_micros;
use serde::Serialize;
use tokio::time::Instant;
use utoipa::ToSchema;

use super::access::Access;
use super::error::ApiError;
use super::limiter::Limiter;
use crate::admin::{Action, AdminError, AdminService, Change, Limits};
use crate::http::listener::Deadline;
use crate::settings::Settings;

/// Request timeout. It exceeds the 20 s for which a change may wait for another operator's lock.
const TIMEOUT: Duration = Duration::from_secs(25);
const TIMED_OUT: &str = "database request timed out; check whether the change was applied before retrying";

/// Extra time for sending the response.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) type Reply<T> = Result<Json<T>, ApiError>;

/// State shared by all requests.
#[derive(Debug)]
pub(crate) struct Api {
    settings: Arc<Settings>,
    is_loopback: bool,
    limiter: Limiter,
}

impl Api {
    pub(crate) fn new(settings: Arc<Settings>, is_loopback: bool) -> Self {
        Self { settings, is_loopback, limiter: Limiter::new() }
    }

    pub(crate) fn access(&self) -> Access<'_> {
        let admin = &self.settings.admin;
        Access { token: admin.token.as_ref(), read_token: admin.read_token.as_ref(), is_loopback: self.is_loopback }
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
}

/// One request's access to the admin service.
pub(crate) struct Call {
    api: Arc<Api>,
    deadline: Deadline,
}

impl FromRequestParts<Arc<Api>> for Call {
    type Rejection = ExtensionRejection;

    async fn from_request_parts(parts: &mut Parts, api: &Arc<Api>) -> Result<Self, Self::Rejection> {
        let ConnectInfo(deadline) = ConnectInfo::from_request_parts(parts, api).await?;
        Ok(Self { api: Arc::clone(api), deadline })
    }
}

impl Call {
    pub(crate) fn settings(&self) -> &Settings {
        &self.api.settings
    }

    /// Pass the service's futures to [`Self::run`].
    pub(crate) fn admin(&self) -> AdminService {
        AdminService::new(self.api.settings.admin.pg.clone(), Limits::HTTP)
    }

    pub(crate) async fn run<T>(&self, operation: impl Future<Output = Result<T, AdminError>>) -> Reply<T> {
        self.deadline.extend(Instant::now() + TIMEOUT + SEND_TIMEOUT);
        let limited = Box::pin(async {
            let _permit = self.api.limiter.acquire().await?;
            Ok(Json(operation.await?))
        });
        let result = tokio::time::timeout(TIMEOUT, limited).await;
        result.map_err(|_| ApiError::new(StatusCode::SERVICE_UNAVAILABLE, TIMED_OUT))?
    }

    /// Applies one batch. Invalid requests do not count against the rate limit.
    pub(crate) async fn change(&self, action: Action, change: Change) -> Reply<Changed> {
        change.validate(action)?;
        let batch = Box::pin(async {
            let mut job = self.admin().start(action, change).await?;
            job.step().await?;
            let progress = job.progress();
            let until = progress.next.and(progress.until).map(rfc3339_micros);
            let unfit = progress.rejected.iter().map(|row| format!("{row}; {}", job.fix())).collect();
            Ok(Changed { affected: progress.affected, next: progress.next, until, unfit })
        });
        self.run(batch).await
    }
}
