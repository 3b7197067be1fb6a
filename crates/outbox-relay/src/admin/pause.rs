//! Pauses and resumes a route. A pause is a row in the database, which each relay reads when it renews its lease.

use std::time::Duration;

use outbox_pg::events::UnawareRelay;
use outbox_pg::routes::{self, Routing};
use tokio::time::{Instant, sleep};

use super::attribution::{length_warnings, to_operator};
use super::database::{Database, read, run_query};
use super::error::{AdminError, ErrorCode, Result};
use super::escape::excerpt;
use super::local::LocalConfig;
use super::request::{BACKFILL_REASON, RouteChange};
use super::routes::{RouteChanged, active_routes, unaware_relays};
use crate::command_line::quoted;

/// How long to wait for relays to see a pause. They read it when they renew their lease, every 5 s by default.
const PAUSE_WAIT: Duration = Duration::from_secs(7);
const PAUSE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Pauses or resumes a route without waiting for its relays.
pub(super) async fn store_change(
    database: &mut Database,
    local: &LocalConfig,
    change: RouteChange,
) -> Result<RouteChanged> {
    change.validate()?;
    let route = &change.route;
    let routing = read!(database, routes::list).await?;
    ensure_known(&routing, local, route)?;

    // A backfill (`replay --into`) pauses a destination's queue while it copies past events into it. Resuming would
    // let new events through ahead of those, so the operator must confirm that by giving a reason.
    let is_backfill = routing.pause_of(route).is_some_and(|pause| pause.reason == BACKFILL_REASON);
    if is_backfill && !change.paused && change.reason.is_none() {
        let advice = "a backfill has paused this queue; repeat `replay --into`, or give a reason to resume without it";
        return Err(AdminError::invalid("reason", advice));
    }

    // A route cannot be resumed on its own while a cut-over pauses all of them.
    if !change.paused && routing.pause_of(route).is_some_and(|pause| pause.route != *route) {
        let advice = "a cut-over has paused all routes until the old relay has drained; its drain script resumes them";
        return Err(AdminError::invalid("route", advice));
    }

    let warnings = length_warnings(change.reason.as_deref(), change.actor.as_deref());
    let operator = to_operator(change.reason, change.actor);
    let (conn, schema) = database.ensure_open().await?;
    let changed = if change.paused {
        run_query(schema, routes::pause(conn, schema, route, &operator)).await?
    } else {
        run_query(schema, routes::resume(conn, schema, route, &operator)).await?
    };
    Ok(RouteChanged { changed, warnings })
}

/// Waits until the route's relays have read its pause, and returns a warning for each that has not.
///
/// An operator may pause a route, delete events and resume it. A relay that missed such a short pause would publish
/// the deleted events that it still has in memory.
pub(super) async fn wait_for_relays(database: &mut Database, route: &str) -> Result<Vec<String>> {
    let deadline = Instant::now() + PAUSE_WAIT;
    loop {
        let routing = read!(database, routes::list).await?;
        let unaware = unaware_relays(&routing, route);

        if unaware.is_empty() || Instant::now() >= deadline {
            return Ok(unaware);
        }
        sleep(PAUSE_POLL_INTERVAL).await;
    }
}

/// Describes a relay that may still have deleted events in memory, and the pause that makes it drop them. The commands
/// lack `--outbox` and `--config`.
pub(crate) fn describe_unaware_relay(relay: &UnawareRelay) -> String {
    let name = &relay.name;
    let route = quoted(&relay.route);
    format!(
        "the memory of relay {name}, which can still send deleted events; run \
         `outbox-relay routes pause {route} --reason deletion`, and then `outbox-relay routes resume {route}`"
    )
}

/// Fails unless the route is active, paused, or in the caller's configuration, which may not be deployed yet.
fn ensure_known(routing: &Routing, local: &LocalConfig, route: &str) -> Result<()> {
    let mut known: Vec<&str> = active_routes(routing).map(|(name, _)| name).collect();
    known.extend(routing.pauses.iter().map(|pause| pause.route.as_str()));
    known.extend(local.routes.iter().map(|(name, _)| name.as_str()));
    if known.contains(&route) {
        return Ok(());
    }

    known.sort_unstable();
    known.dedup();
    let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
    let message = format!("route: `{}` does not exist; known routes: {known}", excerpt(route));
    Err(AdminError::new(ErrorCode::NotFound, message))
}
