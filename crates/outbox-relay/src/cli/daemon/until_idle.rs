//! `run --until-idle`: publishes what is due and exits.

use std::sync::Arc;
use std::time::Duration;

use outbox_pg::wal::{CaptureAdmin, CaptureErrorKind};
use tokio::time::{Instant, sleep};

use super::traces::Tracer;
use super::{build_relay, publishers, signals};
use crate::admin::escape::one_line;
use crate::admin::failure::Failure;
use crate::admin::response::Status;
use crate::admin::routes::RouteList;
use crate::admin::{AdminService, Limits};
use crate::cli::brokers::Transforms;
use crate::cli::settings::{Settings, for_admin, format_duration};
use crate::problems::{Code, Problem, Severity};
use crate::{PgRelayHealth, Rest};

/// The delay before asking capture for its position again after an outage.
const CAPTURE_RETRY: Duration = Duration::from_secs(1);

/// Runs the relay without the admin server, whose port another run or a permanent relay may hold.
pub(crate) async fn run(mut settings: Settings, transforms: Transforms, timeout: Duration) -> Result<(), Failure> {
    if settings.outboxes.is_some() {
        return Err(Failure::Usage(
            "--until-idle: serves one outbox, so it cannot be used with `[outboxes]`".to_owned(),
        ));
    }
    settings.admin.listen = None;
    let signal = signals::shutdown_token()?;
    let traces = Tracer::start(settings.traces.as_ref())?;
    let relay = build_relay(&settings, publishers(&settings, &traces, transforms)?)?;
    let health = relay.health();
    tracing::info!(relay = settings.name, timeout = format_duration(timeout), "publishing until idle");
    for warning in crate::cli::settings::warnings::all(&settings) {
        tracing::warn!("{warning}");
    }

    let started = Instant::now();
    let mut interruption = None;
    let shutdown = async {
        let cause = tokio::select! {
            () = signal.cancelled() => "stopped by a signal".to_owned(),
            () = sleep(timeout) => format!("not idle after {}", format_duration(timeout)),
        };
        // The routes forget their problems when they stop.
        interruption = Some(format!("{cause}: {}", obstacles(&health)));
    };
    let mut capture_error = None;
    let captured = async { capture_error = catch_up(&settings).await.err() };
    let rest = Box::pin(relay.run_until_idle(captured, shutdown)).await;
    traces.finish().await;
    let rest = rest.map_err(|error| Failure::failed(&error))?;
    if rest == Rest::Stopped {
        return Err(not_idle(&interruption.unwrap_or_default()));
    }

    let mut admin =
        AdminService::new(settings.database.pg.clone(), Limits::CLI, Arc::new(for_admin::local_config(&settings)));
    let (status, routes) = admin.overview().await?;
    let mut reasons = left_due(&status, &routes, rest, started.elapsed());
    reasons.extend(capture_error);
    if !reasons.is_empty() {
        return Err(not_idle(&reasons.join("; ")));
    }
    tracing::info!(
        scheduled = status.scheduled.rows,
        retrying = status.retrying.rows,
        dead_letters = status.dead_letters.rows,
        "nothing is due; the relay has stopped"
    );
    Ok(())
}

fn not_idle(reason: &str) -> Failure {
    Failure::NotIdle(one_line(reason))
}

/// Waits until capture has copied everything that is committed. Fails if it needs an operator.
async fn catch_up(settings: &Settings) -> Result<(), String> {
    let (Some(capture), Some(database)) = (&settings.capture, &settings.database.pg) else { return Ok(()) };
    let admin = CaptureAdmin::new(database, capture).map_err(|error| format!("capture.{error}"))?;
    loop {
        match admin.wait().await {
            Err(error) if error.kind() == CaptureErrorKind::Unavailable => sleep(CAPTURE_RETRY).await,
            result => return result.map_err(|error| error.to_string()),
        }
    }
}

/// Describes what keeps a running relay from becoming idle.
fn obstacles(health: &PgRelayHealth) -> String {
    let problems = health.problems();
    let is_obstacle = |problem: &&Problem| {
        problem.code.severity() == Severity::Error || matches!(problem.code, Code::Standby | Code::RowsLocked)
    };
    let mut reasons: Vec<String> = problems.iter().filter(is_obstacle).map(Problem::to_string).collect();
    if reasons.is_empty() {
        reasons.extend(health.capture_problem().map(|problem| format!("capture: {problem}")));
        reasons.extend(health.relay().routes().iter().filter_map(|route| route.status().store_error));
        reasons.dedup();
    }
    if reasons.is_empty() {
        return "the relay was still publishing, or waiting for another relay's lease to expire".to_owned();
    }
    reasons.join("; ")
}

/// Describes the events that are due but that an idle relay has left, after a run that took `elapsed`.
fn left_due(status: &Status, routes: &RouteList, rest: Rest, elapsed: Duration) -> Vec<String> {
    let has_pending = |name: &String| routes.items.iter().any(|route| route.name == *name && route.pending.rows > 0);
    let holds_events = |problem: &&Problem| match problem.code {
        Code::RoutePaused => problem.scope.route.as_ref().is_some_and(has_pending),
        Code::Blocked | Code::NoRoute => true,
        _ => false,
    };
    let mut reasons: Vec<String> = status.problems.iter().filter(holds_events).map(Problem::to_string).collect();
    let has_earlier_events = status.oldest_pending_age_seconds.is_some_and(|age| age > elapsed.as_secs_f64());
    if reasons.is_empty() && rest == Rest::Shared && has_earlier_events {
        reasons.push("other relays own a share of the routes, and earlier events are still pending".to_owned());
    }
    reasons
}
