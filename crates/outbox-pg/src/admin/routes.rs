//! Lists, pauses and resumes routes.
//!
//! A pause is stored by route name, so it survives restarts. If a new configuration moves events from a paused route to
//! another route, that route inherits the pause. Relays read pauses when they join a route and with each lease renewal.
//!
//! A cut-over stores a pause under a name of its own, which applies to every route.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use outbox_core::unstable::LeaseState;
use outbox_core::{Buckets, Condition, RefusedEvent, RouteReport, Routes};
use sqlx::postgres::PgRow;
use sqlx::{AssertSqlSafe, FromRow, PgConnection, Row as _};
use uuid::Uuid;

use crate::SchemaName;
use crate::admin::operator::{self, Operator};
use crate::admin::status::COUNT_LIMIT;
use crate::admin::timestamp::{Micros, system_time};
use crate::db::error::QueryError;
use crate::db::lossy_text::LossyText;
use crate::db::{session, statement};

/// The number of pages of `events` that [`estimate_backlog`] samples, which hold at most about 15,000 events.
const SAMPLED_PAGES: i64 = 160;

/// The routes of an outbox and the relays that run them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Routing {
    /// The active routes; `None` before the first relay has run, or if a newer version's format cannot be read.
    pub routes: Option<Routes>,
    /// All pauses, including those of routes that are no longer configured.
    pub pauses: Vec<Pause>,
    /// One entry per live relay and route.
    pub members: Vec<Member>,
}

impl Routing {
    /// Returns the name of the active route that matches an event with these types.
    #[must_use]
    pub fn route_of(&self, aggregate_type: &str, event_type: &str) -> Option<&str> {
        let routes = self.routes.as_ref()?;
        let index = routes.index_of(aggregate_type, event_type)?;
        routes.iter().nth(index).map(|(name, _)| name)
    }

    /// The rate of all relays together, as of their last lease renewals.
    #[must_use]
    pub fn published_per_minute(&self) -> u64 {
        self.reports().map(|report| report.published_per_minute).sum()
    }

    /// Whether a working relay has reported that it keeps a history. All relays then record it.
    #[must_use]
    pub fn keeps_history(&self) -> bool {
        self.reported_history() == Some(true)
    }

    /// Like [`keeps_history`](Self::keeps_history), but `None` if no working relay has reported.
    #[must_use]
    pub fn reported_history(&self) -> Option<bool> {
        let working = self.members.iter().filter(|member| !member.is_standby);

        // For `bool`, `max` is "any".
        working.filter_map(|member| member.report.as_ref()).map(|report| report.keeps_history).max()
    }

    /// The pause of a route, if it is paused. Its own pause comes before that of a cut-over.
    #[must_use]
    pub fn pause_of(&self, route: &str) -> Option<&Pause> {
        let own = self.pauses.iter().find(|pause| pause.route == route);
        own.or_else(|| self.pauses.iter().find(|pause| pause.is_cutover))
    }

    /// The first scheduled events that the database refuses. They are reported by the relay that moves due events,
    /// which owns the first bucket of the first route.
    #[must_use]
    pub fn refused_scheduled(&self) -> &[RefusedEvent] {
        let Some((first_route, _)) = self.routes.iter().flat_map(Routes::iter).next() else { return &[] };
        let leader = self.members.iter().find(|member| member.route == first_route && member.buckets.contains(0));

        match leader.and_then(|leader| leader.report.as_ref()) {
            Some(report) => &report.refused_scheduled,
            None => &[],
        }
    }

    fn reports(&self) -> impl Iterator<Item = &RouteReport> {
        self.members.iter().filter_map(|member| member.report.as_ref())
    }
}

/// An operator's pause of a route, or a cut-over's pause of all routes.
#[derive(Debug, Clone, PartialEq, Eq, FromRow)]
#[non_exhaustive]
pub struct Pause {
    /// The route's name, or `cutover:` and the name of the table.
    pub route: String,
    /// The operator's reason.
    pub reason: String,
    /// The operator's name, or else the database login.
    pub actor: String,
    /// When the route was paused.
    #[sqlx(try_from = "Micros")]
    pub since: SystemTime,
    /// Whether a cut-over waits for the old relay to drain.
    pub is_cutover: bool,
}

/// A live relay on one route.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Member {
    /// The route's name.
    pub route: String,
    /// The relay's name.
    pub name: String,
    /// The relay's version.
    pub version: String,
    /// The relay's latest health report, or the default if it has sent none.
    pub condition: Condition,
    /// The buckets that the relay owns.
    pub buckets: Buckets,
    /// When the relay last renewed its lease, or else when it started, by the database clock.
    pub renewed: SystemTime,
    /// Whether the relay has missed a renewal. It may have crashed.
    pub is_late: bool,
    /// Whether the relay is waiting for relays with different routes or another address to stop.
    pub is_standby: bool,
    /// How the relay runs the route. `None` before its first renewal.
    pub report: Option<RouteReport>,
    /// Tells relays with the same name apart.
    pub id: Uuid,
}

/// The number of undelivered events with one aggregate type and event type.
#[derive(Debug, Clone, Default, PartialEq, Eq, FromRow)]
#[non_exhaustive]
pub struct Backlog {
    /// The aggregate type.
    #[sqlx(rename = "aggregate_type_bytes", try_from = "LossyText")]
    pub aggregate_type: String,
    /// The event type.
    #[sqlx(rename = "event_type_bytes", try_from = "LossyText")]
    pub event_type: String,
    /// The number of events.
    #[sqlx(try_from = "i64")]
    pub events: u64,
    /// How long the oldest deliverable one has waited, or zero if none is deliverable. An event is not deliverable
    /// while its aggregate waits for a retry or for an operator.
    #[sqlx(try_from = "Micros")]
    pub waited: Duration,
}

/// Returns the active routes, their pauses and their relays.
///
/// # Errors
/// Returns the database error.
pub async fn list(conn: &mut PgConnection, schema: &SchemaName) -> Result<Routing, QueryError> {
    let mut tx = session::begin_query(conn).await?;

    let routes = active_routes(&mut tx, schema).await?;
    let pauses: Vec<Pause> = statement::query_as(AssertSqlSafe(schema.sql(include_str!("sql/routes_pauses.sql"))))
        .fetch_all(&mut *tx)
        .await?;
    let members = statement::query(AssertSqlSafe(schema.sql(include_str!("sql/routes_relays.sql"))))
        .try_map(|row| Member::from_row(&row))
        .fetch_all(&mut *tx)
        .await?;

    tx.commit().await?;
    Ok(Routing { routes, pauses, members })
}

pub(super) async fn active_routes(conn: &mut PgConnection, schema: &SchemaName) -> Result<Option<Routes>, sqlx::Error> {
    let query = statement::query_scalar(AssertSqlSafe(schema.sql(include_str!("sql/routes_config.sql"))));
    let json: Option<String> = query.fetch_optional(conn).await?.flatten();
    Ok(json.and_then(|json| serde_json::from_str(&json).ok()))
}

/// Counts undelivered events by type, largest group first. At most [`COUNT_LIMIT`] are counted: half from the oldest
/// events and half from the newest.
///
/// # Errors
/// Returns the database error.
pub async fn backlog(conn: &mut PgConnection, schema: &SchemaName) -> Result<Vec<Backlog>, QueryError> {
    let query = statement::query(AssertSqlSafe(schema.sql(include_str!("sql/routes_backlog.sql"))))
        .bind(COUNT_LIMIT.cast_signed());
    Ok(session::fetch_all(conn, query).await?)
}

/// Like [`backlog`], but adds an estimate of the events between the oldest and the newest, from a sample of the whole
/// table. Returns the groups, and `true` if their counts are exact.
///
/// # Errors
/// Returns the database error.
pub async fn estimate_backlog(
    conn: &mut PgConnection,
    schema: &SchemaName,
) -> Result<(Vec<Backlog>, bool), QueryError> {
    // Below the limit, `backlog` has counted every event.
    let mut groups = backlog(conn, schema).await?;
    let counted: u64 = groups.iter().map(|group| group.events).sum();
    if counted < COUNT_LIMIT {
        let is_exact = true;
        return Ok((groups, is_exact));
    }

    // The query scales the sampled counts up to the whole table. It leaves out the oldest and the newest events, which
    // are already in `groups`.
    let query = statement::query(AssertSqlSafe(schema.sql(include_str!("sql/routes_backlog_sample.sql"))))
        .bind(COUNT_LIMIT.cast_signed())
        .bind(SAMPLED_PAGES)
        .bind(schema.as_str());
    let sample: Vec<SampledRow> = session::fetch_all(conn, query).await?;
    let is_exact = sample.first().is_some_and(|row| row.is_whole_table);

    groups.extend(sample.into_iter().map(|row| row.backlog));
    Ok((merge_by_type(groups), is_exact))
}

/// Adds up the groups that have the same aggregate type and event type, and puts the largest first.
fn merge_by_type(groups: Vec<Backlog>) -> Vec<Backlog> {
    let mut by_type: BTreeMap<_, Backlog> = BTreeMap::new();
    for group in groups {
        let types = (group.aggregate_type.clone(), group.event_type.clone());
        if let Some(total) = by_type.get_mut(&types) {
            total.events += group.events;
            total.waited = total.waited.max(group.waited);
        } else {
            by_type.insert(types, group);
        }
    }

    let mut merged: Vec<Backlog> = by_type.into_values().collect();
    merged.sort_by_key(|group| Reverse(group.events));
    merged
}

/// Pauses a route, which need not exist yet, and writes an audit row. Returns `false` if it was already paused.
///
/// # Errors
/// Returns the database error. Safe to retry.
pub async fn pause(
    conn: &mut PgConnection,
    schema: &SchemaName,
    route: &str,
    operator: &Operator,
) -> Result<bool, QueryError> {
    Ok(change(conn, schema, "routes pause", include_str!("sql/routes_pause.sql"), route, operator).await?)
}

/// Resumes a route and those that inherited its pause, and writes an audit row. Returns `false` if it was not paused.
///
/// # Errors
/// Returns the database error. Safe to retry.
pub async fn resume(
    conn: &mut PgConnection,
    schema: &SchemaName,
    route: &str,
    operator: &Operator,
) -> Result<bool, QueryError> {
    Ok(change(conn, schema, "routes resume", include_str!("sql/routes_resume.sql"), route, operator).await?)
}

/// Runs the statement that pauses or resumes a route. If that changes anything, writes an audit row and returns `true`.
async fn change(
    conn: &mut PgConnection,
    schema: &SchemaName,
    action: &str,
    sql: &str,
    route: &str,
    operator: &Operator,
) -> Result<bool, sqlx::Error> {
    let Operator { os_user: actor, reason } = operator;
    let mut tx = operator::begin(conn, schema).await?;

    let query = statement::query(AssertSqlSafe(schema.sql(sql))).bind(route).bind(reason).bind(actor);
    let has_changed = query.execute(&mut *tx).await?.rows_affected() > 0;

    if has_changed {
        let details = serde_json::json!({ "route": route });
        let affected_routes = 1;
        operator::audit(&mut tx, schema, action, &details, operator, affected_routes).await?;
    }

    tx.commit().await?;
    Ok(has_changed)
}

impl Member {
    /// Decodes a row of `routes_relays.sql`.
    fn from_row(row: &PgRow) -> Result<Self, sqlx::Error> {
        let route = row.try_get("route")?;
        let name = row.try_get("name")?;
        let version = row.try_get("version")?;
        let lease_state: Option<&str> = row.try_get("condition")?;
        let buckets: Vec<i16> = row.try_get("buckets")?;
        let renewed = system_time(row.try_get("renewed")?);
        let is_late = row.try_get("is_late")?;
        let has_other_routes: bool = row.try_get("has_other_routes")?;
        let id = row.try_get("id")?;

        // The relay stores its health as JSON with each lease renewal.
        let LeaseState { report, condition, .. } = LeaseState::from_json(lease_state.unwrap_or_default());

        // A relay whose routes differ from the active ones counts as on standby only once it owns no buckets.
        let is_standby = has_other_routes && buckets.is_empty();

        // SQL has no unsigned types. The numbers are never negative, so `unsigned_abs` only converts.
        let buckets = buckets.into_iter().map(i16::unsigned_abs).collect();

        Ok(Self { route, name, version, condition, buckets, renewed, is_late, is_standby, report, id })
    }
}

/// A row of `routes_backlog_sample.sql`.
#[derive(FromRow)]
struct SampledRow {
    #[sqlx(flatten)]
    backlog: Backlog,
    /// The sample covers every page of the table.
    is_whole_table: bool,
}
