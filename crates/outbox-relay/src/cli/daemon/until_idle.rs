//! `run --until-idle`: publishes what is due and exits.
//!
//! A relay is *idle* once it has published every event that was committed before the run, except those that wait for a
//! due time or for an operator. The command runs one relay for the *main* outbox, which the service writes to. It runs
//! another for the *queue* of each destination with `queue = true`. Each relay goes through [`drain`]:
//!
//! 1. It waits until events are no longer being copied to it. Change data capture copies events into the main outbox,
//!    and the main relay copies them into the queues.
//! 2. It publishes until it is idle, or until a signal or the timeout interrupts it.
//! 3. The database is asked whether due events are left. If so, the command fails with `NotIdle` and the reasons.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::future::join_all;
use outbox_core::Buckets;
use outbox_pg::wal::{CaptureAdmin, CaptureErrorKind};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::traces::Tracer;
use super::{invalid_config, relay_builder, signals};
use crate::admin::escape::one_line;
use crate::admin::failure::CommandError;
use crate::admin::response::Status;
use crate::admin::routes::RouteList;
use crate::admin::{AdminError, AdminService};
use crate::cli::brokers::Transforms;
use crate::cli::settings::{Settings, for_admin, format_duration};
use crate::problems::{Code, Problem};
use crate::{PgRelay, PgRelayHealth, Rest, RouteHealth};

/// The delay before asking capture for its position again after an outage.
const CAPTURE_RETRY: Duration = Duration::from_secs(1);

/// Relays divide each route's events into buckets, which they lease. A run publishes only the buckets that it gets.
const BUCKETS_OWNED_ELSEWHERE: &str =
    "another relay owns a share of the routes, or crashed and its lease has not expired";

/// Runs the relays until they are idle. It starts no admin server, because another run or a permanent relay may be
/// using the port.
pub(crate) async fn run(settings: &Settings, transforms: &Transforms, timeout: Duration) -> Result<(), CommandError> {
    check_supported(settings)?;

    let main = settings.first_outbox();
    let signal = signals::shutdown_token()?;
    let tracer = Tracer::start(settings.traces.as_ref())?;

    let builder = relay_builder(settings, main, &tracer, transforms)?.with_database_metrics(false);
    let mut queue_relays = Vec::new();
    for (queue, queue_builder) in builder.queue_relays().map_err(|error| CommandError::failed(&error))? {
        queue_relays.push((queue, queue_builder.build().map_err(invalid_config)?));
    }
    let relay = builder.build_main_relay().map_err(invalid_config)?;

    tracing::info!(relay = settings.relay_name, timeout = format_duration(timeout), "publishing until idle");
    for warning in crate::cli::settings::warnings::all(settings) {
        tracing::warn!("{warning}");
    }

    // The main relay fills the queues, so a queue can be idle only after that relay has stopped.
    let main_stopped = CancellationToken::new();
    let drain_main = async {
        let _cancel_when_done = main_stopped.drop_guard_ref();
        drain(relay, for_admin::service_as_relay(main), await_capture(settings), &signal, timeout).await
    };

    // All relays start now and have the same timeout. If the main relay never becomes idle, a queue that waited for it
    // would have no time left to publish, so it waits for only half of the timeout.
    let drain_queues = queue_relays.into_iter().map(async |(queue, relay)| {
        let copying_done = await_main_relay(&main_stopped, timeout / 2);
        let admin = for_admin::service_as_relay(&main.queue(&queue));

        // Here and below, `Box::pin` keeps a large future off the stack.
        let drained = Box::pin(drain(relay, admin, copying_done, &signal, timeout)).await;
        drained.map_err(|error| error.context(&format!("queue `{}`", queue.name())))
    });

    let (main_result, queue_results) = tokio::join!(Box::pin(drain_main), join_all(drain_queues));
    tracer.finish().await;

    main_result?;
    queue_results.into_iter().collect()
}

fn check_supported(settings: &Settings) -> Result<(), CommandError> {
    if settings.tenant_discovery.is_some() {
        let text = "--until-idle: serves one outbox, so it cannot be used with `[outboxes]`";
        return Err(CommandError::Usage(text.to_owned()));
    }

    if settings.outboxes.iter().any(|outbox| outbox.consumer().is_some()) {
        let text = "--until-idle: cannot be used with `[source]` or `[[consumer]]`, because a broker does not show \
                    when it is empty";
        return Err(CommandError::Usage(text.to_owned()));
    }
    Ok(())
}

/// Runs one relay until it is idle, and fails if due events are left.
///
/// The relay starts to publish when `copying_done` completes, even if the copying is incomplete.
async fn drain(
    relay: PgRelay,
    mut admin: AdminService,
    copying_done: impl Future<Output = Copying>,
    signal: &CancellationToken,
    timeout: Duration,
) -> Result<(), CommandError> {
    let health = relay.health();
    let started = Instant::now();

    let outcome = publish_until_idle(relay, &health, copying_done, signal, timeout).await?;

    // A run that was interrupted while something kept it from publishing fails with that reason.
    if let Ending::Interrupted(interruption) = &outcome.ending
        && !interruption.obstacles.is_empty()
    {
        return Err(outcome.not_idle_error(&interruption.obstacles.join("; ")));
    }

    // An event was written before the run if it is older than `elapsed`. Measure that before the query: if it were
    // measured afterwards, an event from just before the run could seem to be from after its start.
    let elapsed = started.elapsed();

    // In all other cases the database decides the result. Even a run that was interrupted, or that shared its routes
    // with another relay, may have left nothing.
    let backlog = match Backlog::read(&mut admin, elapsed).await {
        Ok(backlog) => backlog,
        Err(error) if matches!(outcome.ending, Ending::Interrupted(_)) => {
            return Err(outcome.not_idle_error(&error.message));
        }
        Err(error) => return Err(error.into()),
    };

    let reasons = reasons_not_idle(&outcome, &backlog, &health);
    if !reasons.is_empty() {
        return Err(outcome.not_idle_error(&reasons.join("; ")));
    }

    tracing::info!(
        scheduled = backlog.status.scheduled.rows,
        retrying = backlog.status.retrying.rows,
        dead_letters = backlog.status.dead_letters.rows,
        "nothing is due; the relay has stopped"
    );
    Ok(())
}

/// Runs the relay until it is idle, or until a signal or the timeout interrupts it.
async fn publish_until_idle(
    relay: PgRelay,
    health: &PgRelayHealth,
    copying_done: impl Future<Output = Copying>,
    signal: &CancellationToken,
    timeout: Duration,
) -> Result<Outcome, CommandError> {
    // The relay publishes once `start` completes, and stops once `shutdown` does. It ignores their output, so each
    // stores its result in a variable, which keeps its initial value if the relay stops first.
    let mut copying = Copying::Incomplete("capture had not caught up".to_owned());
    let start = async {
        copying = copying_done.await;
    };
    let mut interruption = None;
    let shutdown = async {
        interruption = Some(await_interruption(health, signal, timeout).await);
    };

    let stopped_as =
        Box::pin(relay.run_until_idle(start, shutdown)).await.map_err(|error| CommandError::failed(&error))?;

    let ending = match (stopped_as, interruption) {
        (Rest::Stopped, Some(interruption)) => Ending::Interrupted(interruption),
        // The routes became idle first, so any later signal or timeout interrupted nothing.
        (Rest::Shared, _) => Ending::IdleInOwnBuckets,
        _ => Ending::Idle,
    };
    Ok(Outcome { ending, copying })
}

/// Waits for a signal or the timeout. It then records the relay's state, because the routes forget their problems when
/// they stop.
async fn await_interruption(health: &PgRelayHealth, signal: &CancellationToken, timeout: Duration) -> Interruption {
    let trigger = tokio::select! {
        () = signal.cancelled() => "stopped by a signal".to_owned(),
        () = sleep(timeout) => format!("not idle after {}", format_duration(timeout)),
    };
    Interruption { trigger, obstacles: obstacles(health), activity: activity(health) }
}

/// The result of running one relay.
struct Outcome {
    ending: Ending,
    copying: Copying,
}

impl Outcome {
    fn not_idle_error(&self, reason: &str) -> CommandError {
        let text = match &self.ending {
            Ending::Interrupted(Interruption { trigger, .. }) => format!("{trigger}: {reason}"),
            Ending::Idle | Ending::IdleInOwnBuckets => reason.to_owned(),
        };
        CommandError::NotIdle(one_line(&text))
    }
}

/// Whether all events had been copied into a relay's outbox when it started to publish.
enum Copying {
    Complete,
    /// Some events may be missing, for this reason.
    Incomplete(String),
}

enum Ending {
    Idle,
    /// The relay became idle, but other relays own some of the buckets.
    IdleInOwnBuckets,
    /// A signal or the timeout stopped the relay before it was idle.
    Interrupted(Interruption),
}

/// The state of a run when it was interrupted.
struct Interruption {
    /// Whether it was a signal or the timeout, in the words of the error.
    trigger: String,
    /// What kept the relay from becoming idle, such as an unavailable broker.
    obstacles: Vec<String>,
    /// What the relay was doing or waiting for, in case there is no obstacle.
    activity: &'static str,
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
    /// `elapsed` is the time since the run started.
    async fn read(admin: &mut AdminService, elapsed: Duration) -> Result<Self, AdminError> {
        // Another relay may be moving due scheduled events to the pending ones. Read the scheduled events first;
        // otherwise an event that moves between the two queries is missed by both.
        let has_overdue = admin.has_overdue(elapsed).await?;
        let (status, routes) = admin.overview().await?;

        let has_pending_from_before_run =
            status.oldest_pending_age_seconds.is_some_and(|age| age > elapsed.as_secs_f64());
        Ok(Self { status, routes, has_overdue, has_pending_from_before_run })
    }

    /// Whether this problem means that due events wait for an operator.
    fn waits_for_operator(&self, problem: &Problem) -> bool {
        match problem.code {
            Code::RoutePaused => problem.scope.route.as_deref().is_some_and(|route| self.has_pending(route)),
            Code::Blocked | Code::NoRoute => true,
            _ => false,
        }
    }

    fn has_pending(&self, route: &str) -> bool {
        self.routes.items.iter().any(|item| item.name == route && item.pending.rows > 0)
    }
}

/// Says why due events are left after a run. Empty if none is.
fn reasons_not_idle(outcome: &Outcome, backlog: &Backlog, health: &PgRelayHealth) -> Vec<String> {
    let for_operator = backlog.status.problems.iter().filter(|problem| backlog.waits_for_operator(problem));
    let mut reasons: Vec<String> = for_operator.map(Problem::to_string).collect();

    // A destination that no longer has `queue = true` may still have events in its former queue.
    let former_queue =
        health.problems().into_iter().find(|problem| matches!(problem.code, Code::QueueDraining | Code::QueueStuck));
    if let Some(problem) = former_queue {
        reasons.push(format!("{}; a run with `queue = true` delivers them", problem.cause));
    }

    if reasons.is_empty() {
        reasons.extend(reason_from_ending(&outcome.ending, backlog));
    }

    if let Copying::Incomplete(reason) = &outcome.copying {
        reasons.push(reason.clone());
    }
    reasons
}

/// Explains by the way in which the run ended why earlier events are left, if any are.
fn reason_from_ending(ending: &Ending, backlog: &Backlog) -> Option<String> {
    if !backlog.has_overdue && !backlog.has_pending_from_before_run {
        return None;
    }

    match ending {
        Ending::Interrupted(Interruption { activity, .. }) => {
            Some(format!("earlier events are still pending; {activity}"))
        }
        Ending::IdleInOwnBuckets => Some(format!("earlier events are still pending; {BUCKETS_OWNED_ELSEWHERE}")),
        Ending::Idle if backlog.has_overdue => Some("due scheduled events could not be moved; see the log".to_owned()),
        // An idle relay has published all that it had to. What is still pending either is not due, or was written
        // before the run and committed after its start.
        Ending::Idle => None,
    }
}

/// Waits until capture has copied everything that is committed, or needs an operator.
async fn await_capture(settings: &Settings) -> Copying {
    // With capture there always is a database, because the relay could not have been built without one.
    let (Some(capture), Some(database)) = (&settings.capture, &settings.database.pg) else { return Copying::Complete };
    let admin = match CaptureAdmin::new(database, capture) {
        Ok(admin) => admin,
        Err(error) => return Copying::Incomplete(format!("capture.{error}")),
    };

    loop {
        match admin.wait().await {
            Ok(()) => return Copying::Complete,
            Err(error) if error.kind() == CaptureErrorKind::Unavailable => sleep(CAPTURE_RETRY).await,
            Err(error) => return Copying::Incomplete(error.to_string()),
        }
    }
}

/// Waits until the main relay has stopped filling a queue.
async fn await_main_relay(stopped: &CancellationToken, timeout: Duration) -> Copying {
    match tokio::time::timeout(timeout, stopped.cancelled()).await {
        Ok(()) => Copying::Complete,
        Err(_) => Copying::Incomplete("the outbox was still filling it".to_owned()),
    }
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
    if routes.iter().any(|route| route.gauges().in_flight.load(Relaxed) > 0) {
        "the relay was waiting for the destination's acknowledgements"
    } else if routes.iter().any(|route| route.status().store_error.is_some()) {
        // `store_error` is also set while a route is still connecting. A real error would have been an obstacle.
        "the relay had not started to publish"
    } else if routes.iter().any(|route| route.status().buckets < Buckets::COUNT) {
        BUCKETS_OWNED_ELSEWHERE
    } else {
        "the relay was still publishing"
    }
}
