//! The response to `status`: an outbox's event counts, its relays and its problems.
//!
//! The doc comments on the `ToSchema` types become the API's reference, so notes for maintainers are plain comments.

use std::time::Duration;

use outbox_pg::routes::Routing;
use outbox_pg::wal::CaptureStatus;
use outbox_pg::{SchemaName, status};
use serde::Serialize;
use utoipa::ToSchema;
use uuid::Uuid;

use super::subscription::Subscription;
use crate::problems::state::StoredState;
use crate::problems::{Problem, ProblemJson, relays};

#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Status {
    pub(crate) schema: String,
    pub(crate) pending: Count,
    #[schema(required)]
    pub(crate) oldest_pending_age_seconds: Option<f64>,
    pub(crate) scheduled: Count,
    pub(crate) retrying: Count,
    pub(crate) blocked: Count,
    pub(crate) dead_letters: Count,
    /// Pending events that no route matches. In a large backlog, this is an estimate.
    pub(crate) unrouted: Count,
    pub(crate) paused_routes: Vec<String>,
    // By default, an event gets its row ID, which orders it, when it is inserted.
    /// Fingerprint of the active route configuration.
    #[schema(required)]
    pub(crate) config_in_force: Option<String>,
    pub(crate) owners: Vec<Owner>,
    /// The subscriptions from which running relays fill the outbox. Absent if there is none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) subscriptions: Vec<Subscription>,
    /// The most urgent first. Empty if the outbox is healthy.
    #[schema(value_type = Vec<ProblemJson>)]
    pub(crate) problems: Vec<Problem>,
    /// The state of capture, as `wal status` prints it. Absent if capture is not used.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Object>)]
    pub(crate) capture: Option<CaptureStatus>,
}

impl Status {
    /// `counts` has the event counts and the leases. `stored` adds the relays' reports and the state of capture.
    pub(super) fn new(
        schema: &SchemaName,
        counts: status::Status,
        unrouted: Count,
        paused_routes: Vec<String>,
        problems: Vec<Problem>,
        stored: StoredState,
    ) -> Self {
        let routing = stored.routing.unwrap_or_default();
        let active_fingerprint = counts.in_force;
        let owners =
            counts.owners.into_iter().map(|row| Owner::new(row, active_fingerprint.as_deref(), &routing)).collect();

        let reports = routing.members.iter().filter_map(|member| member.report.as_ref());
        let subscriptions = Subscription::combine(reports.flat_map(|report| report.sources.clone()));

        Self {
            schema: schema.as_str().to_owned(),
            pending: counts.pending.count.into(),
            oldest_pending_age_seconds: seconds(counts.pending.oldest_age),
            scheduled: counts.scheduled.into(),
            retrying: counts.retries.into(),
            blocked: counts.blocked.into(),
            dead_letters: counts.dead_letters.into(),
            unrouted,
            paused_routes,
            subscriptions,
            problems,
            capture: stored.capture,
            owners,
            config_in_force: active_fingerprint,
        }
    }
}

#[derive(Debug, Clone, Copy, Serialize, ToSchema)]
pub(crate) struct Count {
    pub(crate) rows: u64,
    /// `false` if the count is an estimate or a lower bound.
    pub(crate) exact: bool,
}

impl From<status::Count> for Count {
    fn from(count: status::Count) -> Self {
        Self { rows: count.rows, exact: count.exact }
    }
}

// A route's buckets that have no owner also get an entry, without a `relay_id`.
/// One relay's ownership and health for a route. Includes live relays that own no buckets.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Owner {
    pub(crate) route: String,
    // The relay's name, if the relay is still registered in the database.
    #[schema(required)]
    pub(crate) relay: Option<String>,
    #[schema(required, format = Uuid)]
    pub(crate) relay_id: Option<String>,
    #[schema(required)]
    pub(crate) version: Option<String>,
    pub(crate) buckets: u64,
    #[schema(required)]
    pub(crate) lease_left_seconds: Option<f64>,
    // How many relays in a row have stopped without releasing one of these buckets.
    #[serde(rename = "deaths")]
    pub(crate) consecutive_crashes: u32,
    /// Fingerprint of the relay's routes.
    #[schema(required)]
    pub(crate) config: Option<String>,
    /// Whether the relay is waiting for relays with a different route configuration to stop.
    pub(crate) standby: bool,
    /// Time since the relay last reported its condition.
    #[schema(required)]
    pub(crate) told_seconds: Option<f64>,
    #[schema(required, value_type = Option<ConditionSchema>)]
    pub(crate) condition: Option<outbox_core::Condition>,
    /// The relay's first problem, which is derived from `condition` and the rest of its report. It is not in the JSON.
    #[serde(skip)]
    pub(crate) problem: Option<Problem>,
}

impl Owner {
    fn new(row: status::RouteOwner, active_fingerprint: Option<&str>, routing: &Routing) -> Self {
        let relay_id = row.owner;
        let standby = row.fingerprint.is_some() && row.fingerprint.as_deref() != active_fingerprint;

        Self {
            route: row.route,
            relay: row.name,
            relay_id: relay_id.map(|id| id.to_string()),
            version: row.version,
            buckets: row.buckets,
            lease_left_seconds: seconds(row.lease_left),
            consecutive_crashes: row.deaths,
            standby,
            config: row.fingerprint,
            told_seconds: seconds(row.report_age),
            condition: row.condition,
            problem: relay_id.and_then(|id| first_problem(routing, id)),
        }
    }
}

// Describes `outbox_core::Condition` in the OpenAPI document, because that crate does not depend on utoipa.
/// Delivery problems reported at the last lease renewal. Strings are truncated to 400 bytes.
#[derive(Serialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = Condition)]
#[allow(dead_code, reason = "the schema of outbox_core::Condition; API tests validate responses against it")]
struct ConditionSchema {
    /// For a standby relay, how its routes differ from the active configuration.
    difference: Option<String>,
    database_error: Option<String>,
    /// Circuit breaker state; null if unknown.
    #[schema(pattern = "^(closed|half-open|open)$")]
    breaker: Option<String>,
    /// How long the destination has been failing, or healthy if there is no error.
    destination_seconds: u64,
    destination_error: Option<String>,
    paused_topics: u64,
    /// One paused topic and the reason.
    paused_topic: Option<String>,
    /// Whether the relay is listening for commit notifications. If false, it polls; null if configured to poll.
    listener_up: Option<bool>,
}

fn first_problem(routing: &Routing, relay_id: Uuid) -> Option<Problem> {
    let relay = routing.members.iter().find(|relay| relay.id == relay_id)?;
    relays::problems_of_member(routing, relay).into_iter().next()
}

fn seconds(duration: Option<Duration>) -> Option<f64> {
    duration.as_ref().map(Duration::as_secs_f64)
}
