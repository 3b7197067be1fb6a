//! The probes of a relay that serves many outboxes, and the selection of one outbox for a request.

use std::fmt;
use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::routing::get;
use axum::{Json, Router};
use outbox_pg::PgConfig;
use serde::Serialize;
use serde_json::{Value, json};
use utoipa::ToSchema;

use super::directory::Directory;
use crate::metrics::CONTENT_TYPE as METRICS_TYPE;
use crate::metrics::outboxes::MAX_NAMED;
use crate::outboxes::OutboxStatus;
use crate::problems::{Problem, ProblemJson};

type Login = Arc<dyn Fn(PgConfig) -> PgConfig + Send + Sync>;

/// The outboxes that a router serves.
#[derive(Clone)]
pub(crate) struct Outboxes {
    pub(crate) health: Arc<dyn Directory>,
    /// Turns the relay's settings for an outbox into the API's.
    pub(super) login: Option<Login>,
}

impl Outboxes {
    pub(super) fn config(&self, name: &str) -> Option<PgConfig> {
        let config = self.health.config(name)?;
        Some(match &self.login {
            Some(login) => login(config),
            None => config,
        })
    }
}

impl fmt::Debug for Outboxes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Outboxes").finish_non_exhaustive()
    }
}

/// One of many outboxes. Counts are capped at 10,000 and can be several seconds old.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct OutboxSummary {
    name: String,
    /// `starting`, `sleeping`, `waiting`, `running`, `elsewhere` or `failing`. New states may be added.
    state: &'static str,
    pending: u64,
    oldest_pending_age_seconds: f64,
    retrying: u64,
    blocked: u64,
    dead_letters: u64,
    /// Why the outbox is failing.
    problem: Option<String>,
    #[schema(value_type = Vec<ProblemJson>)]
    problems: Vec<Problem>,
}

#[derive(Debug, Serialize, ToSchema)]
pub(super) struct OutboxList {
    items: Vec<OutboxSummary>,
    /// The problems of discovery and of the destinations, which belong to no single outbox.
    #[schema(value_type = Vec<ProblemJson>)]
    problems: Vec<Problem>,
}

impl OutboxList {
    pub(super) fn of(health: &dyn Directory) -> Self {
        Self { items: health.outboxes().into_iter().map(Into::into).collect(), problems: health.problems_with(&[]) }
    }
}

impl From<OutboxStatus> for OutboxSummary {
    fn from(OutboxStatus { name, state, backlog, problem, problems }: OutboxStatus) -> Self {
        Self {
            name,
            state: state.as_str(),
            pending: backlog.pending,
            oldest_pending_age_seconds: backlog.oldest_age.as_secs_f64(),
            retrying: backlog.retrying,
            blocked: backlog.blocked,
            dead_letters: backlog.dead_letters,
            problem,
            problems,
        }
    }
}

pub(super) fn probes(health: Arc<dyn Directory>) -> Router {
    let scrape = async |State(health): State<Arc<dyn Directory>>| ([(CONTENT_TYPE, METRICS_TYPE)], health.metrics());
    Router::new()
        .route("/livez", get(livez))
        .route("/readyz", get(readyz))
        .route("/metrics", get(scrape))
        .with_state(health)
}

async fn livez(State(health): State<Arc<dyn Directory>>) -> (StatusCode, Json<Value>) {
    let live = health.is_live();
    (code(live), Json(json!({ "live": live, "routes": [] })))
}

async fn readyz(State(health): State<Arc<dyn Directory>>) -> (StatusCode, Json<Value>) {
    let (reason, outboxes) = (health.not_ready(), health.outboxes());
    let route = |(route, reason): (String, Option<String>)| json!({ "route": route, "ready": reason.is_none(), "reason": reason });
    let failing = || outboxes.iter().filter(|outbox| outbox.problem.is_some());
    let problems = failing().take(MAX_NAMED).map(|outbox| json!({ "name": outbox.name, "problem": outbox.problem }));
    let body = json!({
        "ready": reason.is_none(),
        "reason": reason,
        "problems": health.problems_with(&[]),
        "routes": health.routes().into_iter().map(route).collect::<Value>(),
        "outboxes": { "total": outboxes.len(), "failing": failing().count(), "problems": problems.collect::<Value>() },
    });
    (code(reason.is_none()), Json(body))
}

pub(super) const fn code(good: bool) -> StatusCode {
    if good { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }
}
