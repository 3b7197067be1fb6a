//! `--outbox NAME`, and the commands that cover every outbox of `[outboxes]`.

use std::cmp::Reverse;
use std::collections::HashSet;
use std::io::Write as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use outbox_pg::PgConfig;
use outbox_pg::outboxes::Database;
use serde::Serialize;
use serde_json::json;

use super::output::{Output, print, print_report};
use super::queues;
use crate::admin::check::{Finding, shorten};
use crate::admin::escape::{excerpt, one_line};
use crate::admin::failure::CommandError;
use crate::admin::failure::problem::nearest;
use crate::admin::response::{Count, Status};
use crate::admin::{AdminService, Limits};
use crate::cli::settings::{Settings, for_admin};
use crate::outboxes::{Discovery, Listing};
use crate::problems::{Code, Problem};

/// How many outboxes a command works on at once, each on one connection. It is below the smallest connection budget.
const CONCURRENCY: usize = 4;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Points the settings at one outbox, so that any command works on it.
pub(super) async fn select(settings: &mut Settings, name: &str) -> Result<(), CommandError> {
    let sources = settings.outboxes.take().map(|outboxes| outboxes.sources).unwrap_or_default();
    let Listing { mut outboxes, errors, .. } = Discovery::list(&sources).await;
    let config = match (outboxes.remove(name), errors.first()) {
        (Some(config), _) => {
            config.map_err(|problem| CommandError::Failed(format!("outbox `{}`: {problem}", excerpt(name))))?
        }
        (None, Some(error)) => return Err(CommandError::Failed(format!("discovery failed: {error}"))),
        (None, None) => {
            let near = nearest(name, outboxes.keys().map(String::as_str));
            let hint = near
                .map_or_else(|| "`status` lists them".to_owned(), |near| format!("did you mean `{}`?", one_line(near)));
            return Err(CommandError::Usage(format!("--outbox: there is no outbox `{}`; {hint}", excerpt(name))));
        }
    };
    settings.is_narrowed = true;
    settings.database.schema = config.schema.clone();
    (settings.admin.pg, settings.database.pg) = (None, Some(config));
    Ok(())
}

/// The result of a command for one outbox.
#[derive(Debug, Serialize)]
pub(super) struct Item<T> {
    pub(super) outbox: String,
    #[serde(flatten)]
    pub(super) result: Option<T>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) error: Option<String>,
}

#[derive(Debug, Serialize)]
pub(super) struct Results<T> {
    pub(super) items: Vec<Item<T>>,
    /// The sources that failed, and whose outboxes are therefore missing.
    discovery_errors: Vec<String>,
    /// The problems of discovery and, for `status`, of the outboxes that cannot be read.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    problems: Vec<Problem>,
}

impl<T> Results<T> {
    /// Fails if a discovery failed or any outbox has an error.
    pub(super) fn verdict(&self) -> Result<(), CommandError> {
        let failed = self.items.iter().filter(|item| item.error.is_some()).count();
        match self.discovery_errors.first() {
            Some(error) => Err(CommandError::Failed(format!(
                "discovery failed, so some outboxes were left out: {}",
                one_line(error)
            ))),
            None if failed > 0 => {
                Err(CommandError::Failed(format!("{failed} of {} outboxes failed", self.items.len())))
            }
            None => Ok(()),
        }
    }
}

/// Lists the outboxes of `[outboxes]`, or else the only outbox and its queues.
async fn list(settings: &Settings) -> Result<Listing, CommandError> {
    if let Some(outboxes) = &settings.outboxes {
        return Ok(Discovery::list(&outboxes.sources).await);
    }
    let queues = queues::all(&mut for_admin::service(settings), settings).await;
    let queues = if settings.queues.is_empty() { queues.unwrap_or_default() } else { queues? };
    if queues.is_empty() {
        return Err(CommandError::Usage(format!("--all-outboxes: {}", queues::NO_OTHER_OUTBOXES)));
    }
    let own = (settings.database.schema.to_string(), settings.database.pg.clone());
    let all = queues.iter().map(|queue| (queue.name().to_owned(), settings.database_of(queue))).chain([own]);
    let outboxes = all.filter_map(|(name, config)| Some((name, Ok(config?)))).collect();
    Ok(Listing { outboxes, ..Listing::default() })
}

/// Runs `call` on every outbox, whatever the others return. Passes each result to `each` as it arrives, and reports
/// progress on stderr.
pub(super) async fn for_all<T>(
    settings: &Settings,
    call: impl AsyncFn(AdminService, PgConfig) -> Result<T, String>,
    mut each: impl FnMut(&Item<T>) -> Result<(), CommandError>,
) -> Result<Results<T>, CommandError> {
    let Listing { outboxes, errors, warnings } = list(settings).await?;
    let local = Arc::new(for_admin::local_config(settings));
    warnings.iter().for_each(|warning| tracing::warn!("{}", one_line(warning)));
    let (total, mut reported, mut items) = (outboxes.len(), Instant::now(), Vec::new());
    let run = async |(outbox, config): (String, Result<PgConfig, String>)| {
        let result = match config {
            Ok(config) => {
                Box::pin(call(AdminService::new(Some(config.clone()), Limits::CLI, Arc::clone(&local)), config)).await
            }
            Err(problem) => Err(problem),
        };
        Item { outbox, error: result.as_ref().err().cloned(), result: result.ok() }
    };
    let mut running = futures_util::stream::iter(outboxes).map(run).buffer_unordered(CONCURRENCY);
    while let Some(item) = running.next().await {
        each(&item)?;
        items.push(item);
        if reported.elapsed() >= PROGRESS_INTERVAL {
            reported = Instant::now();
            let _ = writeln!(std::io::stderr(), "{} of {total} outboxes done", items.len()); // progress is optional
        }
    }
    items.sort_by(|one, other| one.outbox.cmp(&other.outbox));
    let failing = errors.iter().map(|error| Problem::new(Code::DiscoveryFailing, error));
    let problems = failing.chain(warnings.iter().map(|cause| Problem::new(Code::DiscoveryEmpty, cause))).collect();
    Ok(Results { items, discovery_errors: errors, problems })
}

#[derive(Debug, Serialize)]
struct Migrated {
    /// The versions that this run applied.
    applied: Vec<i64>,
}

/// Applies pending migrations, or without `apply` only looks for them.
pub(super) async fn migrate(
    settings: &Settings,
    apply: bool,
    doorbell: Option<bool>,
    output: Output,
) -> Result<(), CommandError> {
    let call = async |mut admin: AdminService, _| {
        if !apply {
            return match admin.migrations().await.map_err(|error| error.message)?.pending.len() {
                0 => Ok(Migrated { applied: Vec::new() }),
                count => Err(format!("lacks {count} migrations: run `migrate up`")),
            };
        }
        let applied = admin.migrate().await.map_err(|error| error.message)?;
        if let Some(enabled) = doorbell {
            admin.set_doorbell(enabled).await.map_err(|error| error.message)?;
        }
        Ok(Migrated { applied })
    };
    let line = |Item { outbox, result, error }: &Item<Migrated>| {
        let text = match (error, result.as_ref().map_or(0, |result| result.applied.len())) {
            (Some(error), _) => format!("error: {error}"),
            (None, 0) => "up to date".to_owned(),
            (None, 1) => "1 migration applied".to_owned(),
            (None, count) => format!("{count} migrations applied"),
        };
        if output == Output::Text { print(output, &one_line(&format!("{outbox}: {text}")), &()) } else { Ok(()) }
    };
    for warning in settings.outboxes.iter().flat_map(|outboxes| &outboxes.warnings) {
        tracing::warn!("{warning}");
    }
    let results = for_all(settings, call, line).await?;
    print(output, if results.items.is_empty() { "no outboxes were found" } else { "" }, &results)?;
    results.verdict()
}

/// Prints one line per outbox, worst first, and returns the code of the most urgent problem.
pub(super) async fn status(settings: &Settings, output: Output) -> Result<Option<Code>, CommandError> {
    let call = async |mut admin: AdminService, _| {
        if !admin.migrations().await.map_err(|error| error.message)?.is_current() {
            return Err("the schema is missing or not migrated; run `outbox-relay migrate up`".to_owned());
        }
        admin.status().await.map_err(|error| error.message)
    };
    let mut results = for_all(settings, call, |_| Ok(())).await?;
    results.items.sort_by_key(|Item { result, .. }| {
        let rank = |status: &Status| {
            let age = Duration::try_from_secs_f64(status.oldest_pending_age_seconds.unwrap_or_default());
            Reverse((
                status.problems.first().map(|problem| Reverse(problem.code.rank())),
                age.unwrap_or_default(),
                status.dead_letters.rows,
            ))
        };
        result.as_ref().map(rank)
    });
    let width = results.items.iter().map(|item| item.outbox.chars().count()).fold("OUTBOX".len(), usize::max);
    let row = |name: &str, [pending, oldest, retrying, blocked, dead]: [&str; 5], note: &str| {
        let line = format!("{name:<width$}  {pending:>8}  {oldest:>8}  {retrying:>8}  {blocked:>7}  {dead:>6}  {note}");
        one_line(line.trim_end()) + "\n"
    };
    let count = |count: &Count| format!("{}{}", count.rows, if count.exact { "" } else { "+" });
    let mut text = row("OUTBOX", ["PENDING", "OLDEST", "RETRYING", "BLOCKED", "DEAD"], "NOTE");
    for Item { outbox, result, error } in &results.items {
        text += &match result {
            Some(status) => {
                let oldest =
                    status.oldest_pending_age_seconds.map_or_else(|| "-".to_owned(), |age| format!("{age:.0} s"));
                let [pending, retrying, blocked, dead] =
                    [&status.pending, &status.retrying, &status.blocked, &status.dead_letters].map(count);
                let relay = status.owners.iter().find_map(|owner| Some(format!("owned by {}", owner.relay.as_ref()?)));
                row(
                    outbox,
                    [&pending, &oldest, &retrying, &blocked, &dead],
                    &status.problems.first().map(ToString::to_string).or(relay).unwrap_or_default(),
                )
            }
            None => row(outbox, ["-"; 5], &format!("error: {}", error.as_deref().unwrap_or_default())),
        };
    }
    for Item { outbox, error, .. } in &results.items {
        let Some(mut problem) = error.as_ref().map(|error| Problem::new(Code::DatabaseError, error)) else { continue };
        problem.scope.outbox = Some(outbox.clone());
        results.problems.push(problem);
    }
    let own = results.items.iter().flat_map(|item| &item.result).flat_map(|status| &status.problems);
    let codes: HashSet<Code> = own.chain(&results.problems).map(|problem| problem.code).collect();
    for code in Code::ALL.iter().filter(|code| codes.contains(code)) {
        text += &format!("\n{}: {}", code.as_str(), code.remedy());
    }
    print_report(output, &text, &json!(results))?;
    results.verdict()?;
    Ok(codes.into_iter().min_by_key(|code| code.rank()))
}

/// The database checks of `check --connect` for every outbox.
pub(super) async fn check(settings: &Settings) -> Result<Vec<Finding>, CommandError> {
    // Test notifications once per database, because that takes several connections.
    let tested = std::sync::Mutex::new(HashSet::new());
    let call = async |mut admin: AdminService, config: PgConfig| {
        let is_first = tested.lock().is_ok_and(|mut tested| tested.insert(Database::key(&config)));
        Ok(admin.check(&for_admin::requirements(settings), is_first).await)
    };
    let Results { items, discovery_errors, .. } = for_all(settings, call, |_| Ok(())).await?;
    let mut findings: Vec<_> =
        discovery_errors.into_iter().map(|error| Finding::new("discovery", "error", one_line(&error))).collect();
    findings.push(match items.len() {
        0 => Finding::new("discovery", "warning", "no outboxes were found".to_owned()),
        count => Finding::new("discovery", "ok", format!("outboxes found: {count}")),
    });
    for Item { outbox, result, error } in items {
        let mut own = result.unwrap_or_default();
        shorten(
            &mut own,
            "`check --connect --outbox NAME` lists them, and `migrate roles --outbox NAME` prints the grants",
        );
        let own = own.into_iter().chain(error.map(|error| Finding::new("database", "error", error)));
        findings.extend(own.map(|finding| Finding {
            text: one_line(&format!("outbox `{outbox}`: {}", finding.text)),
            outbox: Some(outbox.clone()),
            ..finding
        }));
    }
    Ok(findings)
}
