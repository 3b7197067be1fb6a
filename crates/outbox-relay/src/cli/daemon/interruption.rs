//! Describes what a relay of `run --until-idle` was doing when a signal or the timeout interrupted it.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use outbox_core::Buckets;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::cli::settings::format_duration;
use crate::problems::{Code, Problem};
use crate::{PgRelayHealth, RouteHealth};

/// Relays divide each route's events into buckets, which they lease. A run publishes only the buckets that it gets.
pub(super) const BUCKETS_OWNED_ELSEWHERE: &str =
    "another relay owns a share of the routes, or crashed and its lease has not expired";

/// The state of a relay when it was interrupted, in the words of the command's error.
pub(super) struct Interruption {
    /// Whether it was a signal or the timeout.
    pub(super) trigger: String,
    /// What kept the relay from becoming idle, such as an unavailable broker.
    pub(super) obstacles: Vec<String>,
    /// What the relay was doing or waiting for, in case there is no obstacle.
    pub(super) activity: &'static str,
}

/// Waits for a signal or the timeout. It then records the relay's state, because the routes forget their problems when
/// they stop.
pub(super) async fn await_interruption(
    health: &PgRelayHealth,
    signal: &CancellationToken,
    timeout: Duration,
) -> Interruption {
    let trigger = tokio::select! {
        () = signal.cancelled() => "stopped by a signal".to_owned(),
        () = sleep(timeout) => format!("not idle after {}", format_duration(timeout)),
    };
    Interruption { trigger, obstacles: obstacles(health), activity: activity(health) }
}

/// Describes what keeps a running relay from becoming idle: its problems, or else its latest errors.
fn obstacles(health: &PgRelayHealth) -> Vec<String> {
    let problems: Vec<String> =
        health.problems().iter().filter(|problem| prevents_idleness(problem)).map(Problem::to_string).collect();

    if problems.is_empty() { latest_errors(health) } else { problems }
}

fn prevents_idleness(problem: &Problem) -> bool {
    // These two are only warnings, so the relay stays ready. But a relay on standby publishes nothing, and locked rows
    // cannot be deleted.
    problem.prevents_readiness() || matches!(problem.code, Code::Standby | Code::RowsLocked)
}

/// Returns the latest errors of capture and of the routes' database connections.
fn latest_errors(health: &PgRelayHealth) -> Vec<String> {
    let mut errors = Vec::new();
    if let Some(error) = health.capture_problem() {
        errors.push(format!("capture: {error}"));
    }

    for status in health.relay().routes().iter().map(RouteHealth::status) {
        // Until the database first responds, `store_error` is a placeholder and not a real error.
        if !status.is_connecting {
            errors.extend(status.store_error);
        }
    }
    errors.dedup();
    errors
}

/// Describes what a running relay is waiting for, if it has no [`obstacles`].
fn activity(health: &PgRelayHealth) -> &'static str {
    let routes = health.relay().routes();
    if routes.iter().any(|route| route.gauges.in_flight.load(Relaxed) > 0) {
        "the relay was waiting for the destination's acknowledgements"
    } else if routes.iter().any(|route| route.status().is_connecting) {
        "the relay had not started to publish"
    } else if routes.iter().any(|route| route.status().buckets < Buckets::COUNT) {
        BUCKETS_OWNED_ELSEWHERE
    } else {
        "the relay was still publishing"
    }
}
