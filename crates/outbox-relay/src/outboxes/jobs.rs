//! The background jobs of a process that serves many outboxes.
//!
//! An outbox without work *sleeps*: no relay runs on it. These jobs therefore do the checks and the retention that must
//! continue without a relay. Most work in *rounds*, each of which visits the outboxes one at a time.
//!
//! `PgOutboxesHealth` holds what the process's tasks share: the status *board*, from which the jobs read the list of
//! outboxes and on which they record their results, and the *budget*, which limits the database connections.
//!
//! The futures of the database calls are large, so they are boxed.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use outbox_core::{ConfigError, ErrorKind, Publisher};
use outbox_pg::outboxes::{Budget, Database, Remains};
use outbox_pg::{Partition, PgConfig, Retention, SchemaName};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tracing::Instrument as _;

use super::health::{DestinationCheck, PgOutboxesHealth, ReadableOutbox};
use super::id::OutboxId;
use crate::RouteConfig;
use crate::metrics::RetentionFigures;
use crate::problems::room::CapacityWatch;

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

const RETENTION_INTERVAL: Duration = Duration::from_secs(3_600);
const RETENTION_RETRY: Duration = Duration::from_secs(60);

/// How often retention looks for outboxes that are new or due.
const RETENTION_SCAN: Duration = Duration::from_secs(2);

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

    // Warn before a destination is full.
    let capacity_watch = CapacityWatch::new(routes.iter().map(|(_, publisher)| publisher));
    health.lock_board().set_capacity_watch(Arc::clone(&capacity_watch));
    tasks.spawn(async {
        capacity_watch.watch().await;
    });

    tasks.spawn(inspect_late_outboxes(health.clone()));
    tasks.spawn(check_layouts(health.clone()));
    tasks.spawn(check_removed(health.clone()));
    tasks.spawn(run_retention(retention, health.clone()));
}

/// Reports whether the destination of the route at `index` is reachable.
async fn check_destination(index: usize, route: String, publisher: Arc<dyn Publisher>, health: PgOutboxesHealth) {
    loop {
        // A failing destination does not make the process unready while an operator has paused its route.
        let check = match destination_problem(publisher.as_ref()).await {
            None => DestinationCheck::Passed,
            Some(error) => {
                let is_paused = is_paused_everywhere(&route, &health).await;
                if is_paused { DestinationCheck::FailedWhilePaused(error) } else { DestinationCheck::Failed(error) }
            }
        };
        let interval = if matches!(check, DestinationCheck::Failed(_)) { RECHECK_INTERVAL } else { CHECK_INTERVAL };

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

/// Whether an operator has paused the route on every outbox that can be read.
async fn is_paused_everywhere(route: &str, health: &PgOutboxesHealth) -> bool {
    let readable = health.lock_board().readable_outboxes();

    for outbox in readable.values() {
        let is_paused = Box::pin(outbox.database.is_paused(&outbox.schema, route)).await.unwrap_or(false);
        if !is_paused {
            return false;
        }
    }

    !readable.is_empty()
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

/// Reads each outbox's *layout*, which shows whether it is in a distributed database, such as Citus, that can lose or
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

/// Counts the events that are left in outboxes which are no longer served, because they were removed or got other
/// settings. It reads one at a time.
async fn check_removed(health: PgOutboxesHealth) {
    loop {
        let started = Instant::now();
        let due = health.lock_board().removed.due(started);

        for removed in due {
            // Other settings may still lead to the same outbox, as after a change of password. `Remains::read` checks
            // that with the current settings, and then counts no event as left behind.
            let current_config = health.lock_board().config_of_successor(&removed.name, &removed.config);
            let left_behind = Box::pin(Remains::read(health.budget(), &removed.config, current_config.as_ref())).await;
            health.lock_board().removed.on_read(removed.id, left_behind, Instant::now());
        }

        pause_after_round(started, MIN_ROUND_PAUSE).await;
    }
}

async fn pause_after_round(started: Instant, at_least: Duration) {
    let pause = started.elapsed() * PAUSE_FACTOR;
    sleep(pause.max(at_least)).await;
}

/// Deletes expired history and dead letters from each outbox that can be read, hourly and one outbox at a time.
async fn run_retention(policy: RetentionPolicy, health: PgOutboxesHealth) {
    if policy.history.is_none() && policy.dead_letters.is_none() {
        return;
    }

    let mut jobs: HashMap<OutboxId, RetentionJob> = HashMap::new();
    let mut figures = RetentionFigures::default();

    loop {
        let readable = health.lock_board().readable_outboxes();
        jobs.retain(|id, _| readable.contains_key(id));

        for (id, outbox) in readable {
            let job = match jobs.entry(id) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => {
                    // This fails only for invalid connection settings, and an outbox with those is not served.
                    let Ok(retention) = policy.retention_for(&outbox.database.config(&outbox.schema)) else { continue };
                    entry.insert(RetentionJob { retention, due: Instant::now() })
                }
            };

            if job.due <= Instant::now() {
                job.run(&outbox.name, health.budget(), &mut figures).await;
            }
        }

        // Report the outbox whose retention is the furthest behind.
        figures.age = jobs.values().map(|job| job.retention.health().age()).max().unwrap_or_default();
        health.lock_board().retention = Some(figures);

        sleep(RETENTION_SCAN).await;
    }
}

/// How long published events and dead letters are kept.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct RetentionPolicy {
    pub(super) history: Option<(Duration, Partition)>,
    pub(super) dead_letters: Option<Duration>,
}

impl RetentionPolicy {
    fn retention_for(self, config: &PgConfig) -> Result<Retention, ConfigError> {
        let mut retention = Retention::new(config)?;

        if let Some((keep, partition)) = self.history {
            retention = retention.with_history(keep, partition);
        }
        if let Some(keep) = self.dead_letters {
            retention = retention.with_dead_letters(keep);
        }

        Ok(retention)
    }
}

/// The retention of one outbox, and when it runs next.
struct RetentionJob {
    retention: Retention,
    due: Instant,
}

impl RetentionJob {
    /// Runs once, schedules the next run, and adds the deleted rows to `figures`.
    async fn run(&mut self, outbox: &str, budget: &Budget, figures: &mut RetentionFigures) {
        // This handle shows the current totals over all runs, so only their increase is added to `figures`.
        let totals = self.retention.health();
        let published_before = totals.published();
        let dead_letters_before = totals.dead_letters();

        // Retention opens its own connection, so room for one is reserved in the process's connection limit.
        let _reservation = budget.reserve().await;

        // A span at the error level is enabled whatever the log filter, so every message names its outbox.
        let run = self.retention.run_once().instrument(tracing::error_span!("outbox", outbox));
        let is_complete = Box::pin(run).await;

        let interval = if is_complete { RETENTION_INTERVAL } else { RETENTION_RETRY };
        self.due = Instant::now() + interval;

        figures.published += totals.published() - published_before;
        figures.dead_letters += totals.dead_letters() - dead_letters_before;
    }
}
