//! Runs one call on each of several outboxes, and collects the results.
//!
//! Commands use this for tenants and for `--all-outboxes`. They first discover the outboxes, from the configuration and
//! the database. Discovery can fail in part, and so can any call. Neither stops the other outboxes: the errors become
//! part of the [`Results`], and [`Results::ensure_success`] turns them into the command's failure after the results
//! have been printed.

use std::convert::Infallible;
use std::io::Write as _;
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, stream};
use serde::Serialize;

use super::discover::Discovered;
use super::print::notes::note_denied_consumers;
use crate::admin::escape::one_line;
use crate::admin::failure::CommandError;
use crate::cli::settings::{Outbox, joined};
use crate::problems::{Code, Problem};

/// How many outboxes a command works on at once, each on one connection. It is below the smallest value that
/// `outboxes.max_connections` can have.
const CONCURRENCY: usize = 4;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// How many outboxes a message names before it counts the rest.
const MAX_NAMES: usize = 3;

/// Runs `call` on every outbox, whatever the others return, and reports progress on stderr.
pub(super) async fn run_on_each<T>(
    discovered: &Discovered,
    call: impl AsyncFn(&Outbox) -> Result<T, CommandError>,
) -> Results<T> {
    let Ok(results) = run_on_each_with(discovered, call, |_| Ok::<(), Infallible>(())).await;
    results
}

/// Like [`run_on_each`], but passes each result to `on_result` as it arrives, and stops if that fails.
pub(super) async fn run_on_each_with<T, E>(
    discovered: &Discovered,
    call: impl AsyncFn(&Outbox) -> Result<T, CommandError>,
    mut on_result: impl FnMut(&OutboxResult<T>) -> Result<(), E>,
) -> Result<Results<T>, E> {
    let Discovered { outboxes, invalid, denied, errors, warnings } = discovered;
    note_denied_consumers(denied);
    for warning in warnings {
        tracing::warn!("{}", one_line(warning));
    }

    // A tenant with invalid settings cannot be called, so its problem is its result.
    let refused = invalid.iter().map(|tenant| OutboxResult::new(&tenant.name, Err(tenant.problem.clone())));
    let calls = stream::iter(outboxes).map(async |outbox: &Outbox| {
        let result = Box::pin(call(outbox)).await;
        OutboxResult::new(&outbox.name, result.map_err(|error| outbox.complete_commands(&error.message())))
    });
    let mut finished = stream::iter(refused).chain(calls.buffer_unordered(CONCURRENCY));

    let total = outboxes.len() + invalid.len();
    let mut reported_at = Instant::now();
    let mut items = Vec::new();
    while let Some(item) = finished.next().await {
        on_result(&item)?;
        items.push(item);

        if reported_at.elapsed() >= PROGRESS_INTERVAL {
            reported_at = Instant::now();
            let _ = writeln!(std::io::stderr(), "{} of {total} outboxes done", items.len()); // progress is optional
        }
    }

    items.sort_by(|one, other| one.outbox.cmp(&other.outbox));
    Ok(Results { items, discovery_errors: errors.clone(), problems: discovery_problems(discovered) })
}

fn discovery_problems(discovered: &Discovered) -> Vec<Problem> {
    let failing = discovered.errors.iter().map(|error| Problem::new(Code::DiscoveryFailing, error));
    let empty = discovered.warnings.iter().map(|warning| Problem::new(Code::DiscoveryEmpty, warning));
    failing.chain(empty).collect()
}

/// The results of all outboxes, sorted by name.
#[derive(Debug, Serialize)]
pub(super) struct Results<T> {
    pub(super) items: Vec<OutboxResult<T>>,
    /// Why a discovery, such as `outboxes.query`, has failed. Its outboxes are missing from `items`.
    pub(super) discovery_errors: Vec<String>,
    /// The problems of discovery and, for `status`, of the outboxes that cannot be read.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) problems: Vec<Problem>,
}

impl<T> Results<T> {
    /// The results of the outboxes that have succeeded.
    pub(super) fn successes(&self) -> impl Iterator<Item = &T> {
        self.items.iter().filter_map(|item| item.result.as_ref())
    }

    /// The result of this outbox, if it has succeeded.
    pub(super) fn success_of(&mut self, outbox: &str) -> Option<&mut T> {
        self.items.iter_mut().find(|item| item.outbox == outbox)?.result.as_mut()
    }

    /// The result of the last outbox that has succeeded.
    pub(super) fn last_success(&mut self) -> Option<&mut T> {
        self.items.iter_mut().rev().find_map(|item| item.result.as_mut())
    }

    /// Fails if a discovery failed or any outbox has an error.
    pub(super) fn ensure_success(&self) -> Result<(), CommandError> {
        if let Some(error) = self.discovery_errors.first() {
            let error = one_line(error);
            return Err(CommandError::Failed(format!("discovery failed, so some outboxes were left out: {error}")));
        }

        let failed = self.items.iter().filter(|item| item.error.is_some()).count();
        if failed > 0 {
            return Err(CommandError::Failed(format!("{failed} of {} outboxes failed", self.items.len())));
        }
        Ok(())
    }
}

/// The result of a command for one outbox. Either `result` or `error` is set.
#[derive(Debug, Serialize)]
pub(super) struct OutboxResult<T> {
    pub(super) outbox: String,
    #[serde(flatten)]
    pub(super) result: Option<T>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) error: Option<String>,
}

impl<T> OutboxResult<T> {
    pub(super) fn new(outbox: &str, outcome: Result<T, String>) -> Self {
        let outbox = outbox.to_owned();
        match outcome {
            Ok(result) => Self { outbox, result: Some(result), error: None },
            Err(error) => Self { outbox, result: None, error: Some(error) },
        }
    }

    pub(super) fn outcome(&self) -> Result<&T, &str> {
        match &self.result {
            Some(result) => Ok(result),
            None => Err(self.error.as_deref().unwrap_or_default()),
        }
    }
}

/// Names outboxes in a message. Beyond [`MAX_NAMES`], it only counts them.
pub(super) fn name_outboxes(outboxes: &[String]) -> String {
    let mut names: Vec<String> = outboxes.iter().take(MAX_NAMES).map(|name| format!("`{name}`")).collect();
    if outboxes.len() > MAX_NAMES {
        names.push(format!("{} more", outboxes.len() - MAX_NAMES));
    }

    match outboxes.len() {
        1 => format!("outbox {}", joined(&names)),
        count => format!("{count} outboxes ({})", joined(&names)),
    }
}
