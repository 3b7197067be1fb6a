//! The background jobs of a process that serves many outboxes.
//!
//! No relay runs on a sleeping outbox. These jobs therefore do the checks and the retention that must continue without
//! a relay. Most visit the outboxes one at a time, and then pause.
//!
//! `PgOutboxesHealth` holds what the process's tasks share: the board, from which the jobs read the list of outboxes
//! and on which they record their results, and the connection budget.
//!
//! The futures of the database calls are large, so they are boxed.

use std::collections::HashMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use outbox_core::{ErrorKind, Publisher};
use outbox_pg::SchemaName;
use outbox_pg::outboxes::Database;
use outbox_pg::unstable::Remains;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::health::{DestinationCheck, PgOutboxesHealth, ReadableOutbox};
use super::id::OutboxId;
use super::retention::{RetentionPolicy, run_retention};
use crate::RouteConfig;
use crate::problems::destinations::DestinationWatch;

/// The interval between checks of a destination. It is also the timeout of a check.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The interval between checks of a destination that is failing.
const RECHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The shortest pause between two rounds over the outboxes.
const MIN_ROUND_PAUSE: Duration = Duration::from_secs(2);

/// A round over the outboxes is followed by a pause of this many times its duration, which bounds its load.
const PAUSE_FACTOR: u32 = 9;

/// The shortest pause between two rounds of [`check_layouts`].
const LAYOUT_INTERVAL: Duration = Duration::from_secs(30);

/// The delay before the first of those rounds. At startup no outbox has been read yet, so a round would visit none.
const FIRST_LAYOUT_DELAY: Duration = Duration::from_secs(2);

/// Starts every job. The jobs report to `health`, and run until `tasks` is shut down.
pub(super) fn spawn_all(
    tasks: &mut JoinSet<()>,
    routes: &[(RouteConfig, Arc<dyn Publisher>)],
    retention: RetentionPolicy,
    health: &PgOutboxesHealth,
) {
    for (index, (config, publisher)) in routes.iter().enumerate() {
        tasks.spawn(check_destination(index, config.name.clone(), Arc::clone(publisher), health.clone()));
    }

    let destination_watch = DestinationWatch::new(routes.iter().map(|(config, publisher)| (config, publisher)));
    health.lock_board().set_destination_watch(Arc::clone(&destination_watch));
    tasks.spawn(watch_destinations(destination_watch));

    tasks.spawn(inspect_late_outboxes(health.clone()));
    tasks.spawn(check_layouts(health.clone()));
    tasks.spawn(check_removed(health.clone()));
    tasks.spawn(run_retention(retention, health.clone()));
}

/// Reports whether the destination of the route at `index` is reachable.
async fn check_destination(index: usize, route: String, publisher: Arc<dyn Publisher>, health: PgOutboxesHealth) {
    loop {
        // The board needs to know about a pause, because a failure on a paused route does not make the process unready.
        let check = match destination_problem(publisher.as_ref()).await {
            None => DestinationCheck::Passed,
            Some(error) => {
                let is_paused = is_paused_everywhere(&route, &health).await;
                if is_paused { DestinationCheck::FailedWhilePaused(error) } else { DestinationCheck::Failed(error) }
            }
        };

        let interval = match check {
            DestinationCheck::Failed(_) => RECHECK_INTERVAL,
            DestinationCheck::Passed | DestinationCheck::FailedWhilePaused(_) => CHECK_INTERVAL,
        };

        health.lock_board().record_destination_check(index, check);
        sleep(interval).await;
    }
}

/// Runs the publisher's check, and returns why it failed. A destination that throttles is reachable.
async fn destination_problem(publisher: &dyn Publisher) -> Option<String> {
    let check = AssertUnwindSafe(publisher.check()).catch_unwind();
    let result = match timeout(CHECK_INTERVAL, check).await {
        Ok(Ok(result)) => result,
        Ok(Err(_panic)) => return Some("the publisher's check panicked".to_owned()),
        Err(_elapsed) => return Some(format!("no response within {CHECK_INTERVAL:?}")),
    };

    match result {
        Err(error) if error.kind() != ErrorKind::Throttled => Some(error.report()),
        _ => None,
    }
}

/// Whether an operator has paused the route on every outbox that can be read, of which there is at least one.
async fn is_paused_everywhere(route: &str, health: &PgOutboxesHealth) -> bool {
    let readable = health.lock_board().readable_outboxes();
    if readable.is_empty() {
        return false;
    }

    for outbox in readable.values() {
        let is_paused = Box::pin(outbox.database.is_paused(&outbox.schema, route)).await.unwrap_or(false);
        if !is_paused {
            return false;
        }
    }

    true
}

/// Asks the publishers periodically whether a destination is nearly full or unsafe, for the board to read.
async fn watch_destinations(destinations: Arc<DestinationWatch>) {
    destinations.watch().await;
}

/// Reads the routes, relays and backlog of each outbox whose events are late, so that the board can tell why.
/// Other outboxes cost nothing.
async fn inspect_late_outboxes(health: PgOutboxesHealth) {
    loop {
        let started = Instant::now();
        let late = health.lock_board().late_outboxes();

        for (id, outbox) in late {
            let result = Box::pin(outbox.database.inspect(&outbox.schema)).await;
            health.lock_board().record_inspection(id, result.map_err(|error| error.to_string()));
        }

        pause_after_round(started, MIN_ROUND_PAUSE).await;
    }
}

/// Reads each outbox's layout, to find out whether it is in a distributed database, such as Citus, that can lose or
/// reorder events. One call covers all outboxes of a database.
async fn check_layouts(health: PgOutboxesHealth) {
    sleep(FIRST_LAYOUT_DELAY).await;

    loop {
        let started = Instant::now();
        let readable = health.lock_board().readable_outboxes();

        for DatabaseOutboxes { database, ids, schemas } in group_by_database(readable) {
            // Ignore errors, because the task that watches the database for work already reports them. The layouts are
            // returned in the order of `schemas`, and so of `ids`.
            let layouts = Box::pin(database.layouts(schemas)).await.unwrap_or_default();
            for (id, layout) in ids.into_iter().zip(layouts) {
                health.lock_board().set_layout(id, layout);
            }
        }

        pause_after_round(started, LAYOUT_INTERVAL).await;
    }
}

/// The outboxes of one database. `ids` and `schemas` are in the same order.
struct DatabaseOutboxes {
    database: Database,
    ids: Vec<OutboxId>,
    schemas: Vec<SchemaName>,
}

fn group_by_database(outboxes: HashMap<OutboxId, ReadableOutbox>) -> Vec<DatabaseOutboxes> {
    let mut groups = HashMap::new();

    for (id, ReadableOutbox { database, schema, .. }) in outboxes {
        let key = Database::key(&database.config(&schema));
        let group =
            groups.entry(key).or_insert_with(|| DatabaseOutboxes { database, ids: Vec::new(), schemas: Vec::new() });
        group.ids.push(id);
        group.schemas.push(schema);
    }

    groups.into_values().collect()
}

/// Counts the events that remain in outboxes which are no longer served, because they were removed or got new settings.
async fn check_removed(health: PgOutboxesHealth) {
    loop {
        let started = Instant::now();
        let due = health.lock_board().removed.due(started);

        for outbox in due {
            // A served outbox may have taken this one's place. The two may be the same, as after a change of password.
            // `Remains::read` checks that, and then counts no event as remaining.
            let successor = health.lock_board().config_of_successor(&outbox.name, &outbox.config);
            let remains = Box::pin(Remains::read(health.budget(), &outbox.config, successor.as_ref())).await;
            health.lock_board().removed.on_read(outbox.id, remains, Instant::now());
        }

        pause_after_round(started, MIN_ROUND_PAUSE).await;
    }
}

async fn pause_after_round(started: Instant, at_least: Duration) {
    let pause = started.elapsed() * PAUSE_FACTOR;
    sleep(pause.max(at_least)).await;
}
