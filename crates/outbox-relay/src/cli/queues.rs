//! How commands find and check the queues of destinations.

use outbox_pg::queues::{Contents, Queue, RecordedQueue};

use super::output::Output;
use crate::admin::check::{Finding, Requirements, shorten};
use crate::admin::escape::excerpt;
use crate::admin::failure::CommandError;
use crate::admin::{AdminError, AdminService};
use crate::cli::settings::{RouteSettings, Settings, for_admin};
use crate::pg_relay::destination::queue_route;

pub(super) const NO_OTHER_OUTBOXES: &str = "the configuration has no `[outboxes]` section and no queued destination";

/// Returns the configured queues, and those that relays have used. There are none after `--outbox`.
pub(super) async fn all(admin: &mut AdminService, settings: &Settings) -> Result<Vec<Queue>, AdminError> {
    if settings.is_narrowed {
        return Ok(Vec::new());
    }
    let recorded = admin.queues().await?.into_iter().map(|recorded| recorded.queue);
    let others = recorded.filter(|queue| !settings.queues.contains(queue));
    Ok(settings.queues.iter().cloned().chain(others).collect())
}

/// Points the settings at one queue, or at the outbox without its queues.
pub(super) async fn select(settings: &mut Settings, name: &str) -> Result<(), CommandError> {
    let is_outbox = name == settings.database.schema.as_str();
    let mut queues = settings.queues.clone();
    if queues.is_empty() || (!is_outbox && queues.iter().all(|queue| queue.name() != name)) {
        // A database that cannot be read adds no names.
        queues = all(&mut for_admin::service(settings), settings).await.unwrap_or(queues);
    }
    if queues.is_empty() {
        return Err(CommandError::Usage(format!("--outbox: {NO_OTHER_OUTBOXES}")));
    }
    settings.is_narrowed = true;
    settings.queues.retain(|queue| queue.name() == name);
    if is_outbox {
        return Ok(());
    }
    let Some(queue) = queues.iter().find(|queue| queue.name() == name) else {
        let names = queues.iter().map(Queue::name).collect::<Vec<_>>().join(", ");
        let problem = format!("there is no outbox `{}`; the queues are {names}", excerpt(name));
        return Err(CommandError::Usage(format!("--outbox: {problem}")));
    };
    let route = settings.destination_of(queue).map(|destination| RouteSettings {
        index: 0,
        config: queue_route(&destination.route, name),
        destinations: vec![destination.clone()],
    });
    settings.routes = Vec::from_iter(route);
    settings.database.pg = settings.database_of(queue);
    settings.database.schema = queue.schema().clone();
    settings.admin.pg = settings.admin.pg.take().map(|admin| admin.with_schema(queue.schema().clone()));
    settings.history = None;
    settings.capture = None;
    settings.source = None;
    Ok(())
}

/// Selects a queue if the command names its route. No other route has the name of a queued destination.
pub(super) async fn select_route(settings: &mut Settings, name: &str, resumes: bool) -> Result<(), CommandError> {
    let is_named = |queue: &Queue| queue.name() == name;
    let mut is_queue = settings.queues.iter().any(is_named);
    // A former queue may still be paused. Pausing one would not stop its destination, so that stays an error.
    let is_destination = settings.destinations().any(|destination| destination.name.as_deref() == Some(name));
    if resumes && !is_queue && is_destination && settings.routes.iter().all(|route| route.config.name != name) {
        is_queue = all(&mut for_admin::service(settings), settings).await?.iter().any(is_named);
    }
    if is_queue { select(settings, name).await } else { Ok(()) }
}

/// After a list of the outbox alone, says how to see the queues.
pub(super) fn mention_queues(settings: &Settings, output: Output) {
    for queue in settings.queues.iter().filter(|_| !settings.is_narrowed && output == Output::Text) {
        eprintln!("note: the queue of `{0}` has its own; add --outbox {0}", queue.name());
    }
}

/// After a deletion from the outbox alone, says where copies may remain.
pub(super) async fn mention_copies(settings: &Settings, output: Output) {
    // The deletion has succeeded, so a failure to list the queues is not the command's.
    let queues = all(&mut for_admin::service(settings), settings).await.unwrap_or_default();
    if !queues.is_empty() && output == Output::Text {
        let names = queues.iter().map(Queue::name).collect::<Vec<_>>().join(", ");
        eprintln!("note: queued destinations have their own copies ({names}); --all-outboxes includes them");
    }
}

/// The checks of `check --connect`: that the configured queues can be used, and what other queues still hold.
pub(super) async fn check(admin: &mut AdminService, settings: &Settings) -> Vec<Finding> {
    let mut findings = Vec::new();
    for queue in &settings.queues {
        let mut service = for_admin::queue_service(settings, queue);
        let mut own = Vec::new();
        if !settings.is_narrowed {
            own =
                service.check(&Requirements { keeps_history: false, ..for_admin::requirements(settings) }, false).await;
        }
        shorten(&mut own, "after adding a queue, apply the output of `migrate roles`");
        if own.iter().all(|finding| finding.severity != "error") {
            let is_set_up = service.is_queue_set_up(queue).await;
            let missing =
                || Finding::new("database", "error", "is not set up; run `outbox-relay migrate up`".to_owned());
            own.extend(is_set_up.map_or_else(|error| Some(error.into()), |is_set_up| (!is_set_up).then(missing)));
        }
        findings.extend(own.into_iter().map(|finding| about(queue, finding)));
    }
    // The outbox's own checks report a failure to read it.
    let recorded = if settings.is_narrowed { Vec::new() } else { admin.queues().await.unwrap_or_default() };
    for RecordedQueue { queue, .. } in recorded.iter().filter(|recorded| !settings.queues.contains(&recorded.queue)) {
        let text = match admin.queue_contents(queue).await {
            Ok(contents) if contents == Contents::default() => continue,
            Ok(Contents { events, dead_letters, .. }) => format!(
                "is not in this configuration, but is not empty (pending: {events}, dead letters: {dead_letters}); a \
                 destination of that name stays queued until it is, and a renamed one holds its route"
            ),
            Err(error) => error.message,
        };
        findings.push(about(queue, Finding::new("database", "warning", text)));
    }
    findings
}

fn about(queue: &Queue, finding: Finding) -> Finding {
    let text = format!("queue `{}`: {}", queue.name(), finding.text);
    Finding { text, outbox: Some(queue.name().to_owned()), ..finding }
}
