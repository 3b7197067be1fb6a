//! Runs one relay of `run --until-idle`, and decides whether it has left due events.
//!
//! 1. The relay waits until events are no longer being copied into its outbox.
//! 2. It publishes until it is idle, or until a signal or the timeout interrupts it.
//! 3. The database is asked whether due events are left. If so, [`drain`] fails with `NotIdle` and the reasons.

use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::interruption::{BUCKETS_OWNED_ELSEWHERE, Interruption, await_interruption};
use crate::admin::escape::one_line;
use crate::admin::failure::CommandError;
use crate::admin::response::Status;
use crate::admin::routes::RouteList;
use crate::admin::{AdminError, AdminService};
use crate::problems::{Code, Problem};
use crate::{PgRelay, PgRelayHealth, Rest as RunEnd};

/// The target of this module's logs. Users can filter by it, so it does not follow the module's path.
const LOG_TARGET: &str = "outbox_relay::cli::daemon::until_idle";

/// The reason to report if the relay stopped while it was still waiting for the copying to end.
const STOPPED_WHILE_COPYING: &str = "the relay was still waiting for events to be copied to it";

/// Whether all events had been copied into a relay's outbox when it started to publish.
pub(super) enum Copying {
    Complete,
    /// Some events may be missing, for this reason.
    Incomplete(String),
}

/// Why a relay stopped.
enum StopCause {
    Idle,
    /// It became idle, but other relays lease some of the buckets into which a route's events are divided.
    IdleInOwnBuckets,
    /// A signal or the timeout came first. The value says which (`trigger`), what kept the relay from publishing, if
    /// anything (`obstacles`), and what it was doing (`activity`).
    Interrupted(Interruption),
}

struct StoppedRelay {
    cause: StopCause,
    copying: Copying,
}

/// Whether a stopped relay has left due events.
enum Verdict {
    /// None are left. The status shows the events that are not due.
    NothingDue(Box<Status>),
    /// Some may be left, for these reasons.
    NotIdle(Vec<String>),
}

/// Runs one relay until it is idle, and fails if due events are left.
///
/// The relay starts to publish when `copying_done` completes, even if the copying is incomplete.
pub(super) async fn drain(
    relay: PgRelay,
    mut admin: AdminService,
    copying_done: impl Future<Output = Copying>,
    signal: &CancellationToken,
    timeout: Duration,
) -> Result<(), CommandError> {
    let health = relay.health();
    let started = Instant::now();

    let stopped = publish_until_idle(relay, &health, copying_done, signal, timeout).await?;

    match judge(&stopped, &mut admin, &health, started).await? {
        Verdict::NothingDue(status) => {
            tracing::info!(
                target: LOG_TARGET,
                scheduled = status.scheduled.rows,
                retrying = status.retrying.rows,
                dead_letters = status.dead_letters.rows,
                "nothing is due; the relay has stopped"
            );
            Ok(())
        }
        Verdict::NotIdle(reasons) => Err(not_idle_error(&stopped.cause, &reasons)),
    }
}

/// Runs the relay until it is idle, or until a signal or the timeout interrupts it.
async fn publish_until_idle(
    relay: PgRelay,
    health: &PgRelayHealth,
    copying_done: impl Future<Output = Copying>,
    signal: &CancellationToken,
    timeout: Duration,
) -> Result<StoppedRelay, CommandError> {
    // The relay publishes once `start` completes, and stops once `shutdown` does. It accepts only futures without an
    // output, so each stores its result in a variable. That stays `None` if the relay stops first.
    let mut copying = None;
    let start = async {
        copying = Some(copying_done.await);
    };
    let mut interruption = None;
    let shutdown = async {
        interruption = Some(await_interruption(health, signal, timeout).await);
    };

    // `Box::pin` keeps the large future off the stack.
    let end = Box::pin(relay.run_until_idle(start, shutdown)).await.map_err(|error| CommandError::failed(&error))?;

    let cause = match (end, interruption) {
        // The relay became idle, so a signal or timeout during its shutdown interrupted nothing.
        (RunEnd::Idle, _) => StopCause::Idle,
        // The same, but it shared the routes with other relays.
        (RunEnd::Shared, _) => StopCause::IdleInOwnBuckets,
        (RunEnd::Stopped, Some(interruption)) => StopCause::Interrupted(interruption),
        // The relay ended without an error and without being asked to, which counts as idle.
        (RunEnd::Stopped, None) => StopCause::Idle,
    };
    let copying = copying.unwrap_or_else(|| Copying::Incomplete(STOPPED_WHILE_COPYING.to_owned()));
    Ok(StoppedRelay { cause, copying })
}

/// Decides whether the stopped relay has left due events.
async fn judge(
    stopped: &StoppedRelay,
    admin: &mut AdminService,
    health: &PgRelayHealth,
    started: Instant,
) -> Result<Verdict, AdminError> {
    let interruption = match &stopped.cause {
        StopCause::Interrupted(interruption) => Some(interruption),
        StopCause::Idle | StopCause::IdleInOwnBuckets => None,
    };

    // A relay that was interrupted while something kept it from publishing fails with that reason.
    if let Some(Interruption { obstacles, .. }) = interruption
        && !obstacles.is_empty()
    {
        return Ok(Verdict::NotIdle(obstacles.clone()));
    }

    // In all other cases the database decides. Even a relay that was interrupted, or that shared its routes, may have
    // left nothing.
    let backlog = match Backlog::read(admin, started).await {
        Ok(backlog) => backlog,
        // The interruption remains the failure to report, and the error says why the run cannot count as idle.
        Err(error) if interruption.is_some() => return Ok(Verdict::NotIdle(vec![error.message])),
        Err(error) => return Err(error),
    };

    let reasons = reasons_not_idle(stopped, &backlog, health);
    Ok(if reasons.is_empty() { Verdict::NothingDue(Box::new(backlog.status)) } else { Verdict::NotIdle(reasons) })
}

/// Says why due events are left. Empty if none is.
fn reasons_not_idle(stopped: &StoppedRelay, backlog: &Backlog, health: &PgRelayHealth) -> Vec<String> {
    let for_operator = backlog.status.problems.iter().filter(|problem| backlog.waits_for_operator(problem));
    let mut reasons: Vec<String> = for_operator.map(Problem::to_string).collect();
    reasons.extend(events_in_former_queue(health));

    // The stop cause gives only a general explanation, so it serves as the fallback.
    if reasons.is_empty() {
        reasons.extend(explain_events_from_before_run(&stopped.cause, backlog));
    }

    // Events that have not been copied are not in the backlog, so none of the above covers them.
    if let Copying::Incomplete(reason) = &stopped.copying {
        reasons.push(reason.clone());
    }
    reasons
}

/// Describes the events that are left in the queue of a destination that no longer has `queue = true`.
fn events_in_former_queue(health: &PgRelayHealth) -> Option<String> {
    let problems = health.problems();
    let problem = problems.iter().find(|problem| matches!(problem.code, Code::QueueDraining | Code::QueueStuck))?;

    let waiting_events = &problem.cause;
    Some(format!("{waiting_events}; a run with `queue = true` delivers them"))
}

/// If events from before the run are left, says why the relay did not publish them.
fn explain_events_from_before_run(cause: &StopCause, backlog: &Backlog) -> Option<String> {
    if !backlog.has_overdue && !backlog.has_pending_from_before_run {
        return None;
    }

    match cause {
        StopCause::Interrupted(Interruption { activity, .. }) => {
            Some(format!("earlier events are still pending; {activity}"))
        }
        StopCause::IdleInOwnBuckets => Some(format!("earlier events are still pending; {BUCKETS_OWNED_ELSEWHERE}")),
        // A relay must move scheduled events to the pending ones once they are due.
        StopCause::Idle if backlog.has_overdue => {
            Some("due scheduled events could not be moved; see the log".to_owned())
        }
        // An idle relay has published all that it had to. What is still pending either is not due, or was written
        // before the run and committed after its start.
        StopCause::Idle => None,
    }
}

fn not_idle_error(cause: &StopCause, reasons: &[String]) -> CommandError {
    let reasons = reasons.join("; ");
    let text = match cause {
        StopCause::Interrupted(Interruption { trigger, .. }) => format!("{trigger}: {reasons}"),
        StopCause::Idle | StopCause::IdleInOwnBuckets => reasons,
    };
    CommandError::NotIdle(one_line(&text))
}

/// What the database holds after a run.
struct Backlog {
    status: Status,
    routes: RouteList,
    /// Whether scheduled events were due before the run started.
    has_overdue: bool,
    /// Whether pending events were written before the run started.
    has_pending_from_before_run: bool,
}

impl Backlog {
    async fn read(admin: &mut AdminService, run_started: Instant) -> Result<Self, AdminError> {
        let run_age = run_started.elapsed();

        // Another relay may be moving due scheduled events to the pending ones. Read the scheduled events first;
        // otherwise an event that moves between the two queries is missed by both.
        let has_overdue = admin.has_overdue(run_age).await?;
        let (status, routes) = admin.read_overview().await?;

        // An event is from before the run if it is older than the run. The run's age was measured first, so the time
        // that the queries took can only make an event seem older, and none from before the run is missed.
        let has_pending_from_before_run =
            status.oldest_pending_age_seconds.is_some_and(|age| age > run_age.as_secs_f64());
        Ok(Self { status, routes, has_overdue, has_pending_from_before_run })
    }

    /// Whether this problem means that due events wait for an operator.
    fn waits_for_operator(&self, problem: &Problem) -> bool {
        match problem.code {
            Code::RoutePaused => problem.scope.route.as_deref().is_some_and(|route| self.has_pending(route)),
            Code::CutoverDraining => self.status.pending.rows > 0,
            Code::Blocked | Code::NoRoute => true,
            _ => false,
        }
    }

    fn has_pending(&self, route: &str) -> bool {
        self.routes.items.iter().any(|item| item.name == route && item.pending.rows > 0)
    }
}
