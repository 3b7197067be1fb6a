//! The usual layout of `status`, which has a section for each outbox.
//!
//! The first is the service's own outbox, unless `--outbox` selects another or there are only consumers. The others are
//! each consumer's outbox and each destination's queue. The database may also have the former queue of a destination
//! that no longer has `queue = true`, and consumers that the configuration lacks: those written in Rust, and removed
//! ones.

use serde::Serialize;

use super::details::{self, LABEL_WIDTH};
use super::headline;
use super::report::{self, Report, scoped_problems};
use crate::admin::escape::one_line;
use crate::admin::failure::CommandError;
use crate::cli::discover::describe_denial;
use crate::cli::each::OutboxResult;
use crate::cli::selection::Selection;
use crate::cli::settings::{Outbox, Settings, for_admin};
use crate::problems::{Code, Problem, rules};
use crate::source::stranded;

const CONSUMER_NOT_MIGRATED: &str = "its schema lacks migrations; upgrade the consumer, which migrates at startup, or \
                                     run `outbox-relay migrate up` as the schema's owner";

pub(super) struct Sections<'a> {
    first_outbox: &'a Outbox,
    first_report: Report,
    others: Vec<Section>,
    /// The recorded consumers that this login may not read. They may be another service's, so they add no problem.
    denied: Vec<Section>,
    /// The warning about events that wait for a recorded consumer without a relay.
    stranded_events: Option<Problem>,
    /// The problems of all sections, most urgent first.
    problems: Vec<Problem>,
}

/// A queue or a consumer, with its status or the reason why that cannot be read.
struct Section {
    outbox: Outbox,
    result: OutboxResult<Report>,
}

/// The JSON form of the sections.
#[derive(Serialize)]
pub(super) struct Json {
    /// The first outbox, but with the problems of all, so that a monitor needs to read only one list.
    #[serde(flatten)]
    first: Report,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    queues: Vec<OutboxResult<Report>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    consumers: Vec<OutboxResult<Report>>,
}

impl<'a> Sections<'a> {
    /// Reads the status of each selected outbox. Fails only if the first cannot be read.
    pub(super) async fn read(selection: &'a Selection<'_>) -> Result<Self, CommandError> {
        let first_outbox = selection.default_outbox();
        let first_report = read_report(selection.settings, first_outbox).await?;

        let discovered = selection.discover_readable().await;
        let mut others = Vec::new();
        for outbox in discovered.others() {
            others.extend(Section::read(selection.settings, outbox).await);
        }

        let mut problems = first_report.status.problems.clone();
        problems.extend(discovered.errors.iter().map(|error| unknown_health_of_queues(error)));
        problems.extend(others.iter().flat_map(Section::problems));

        // Here and below, `Box::pin` keeps a large future off the stack.
        let stranded_events = Box::pin(check_unconfigured_consumers(selection, &problems)).await;
        problems.extend(stranded_events.clone());

        rules::sort(&mut problems);
        let denied = discovered.denied.into_iter().map(Section::of_denied).collect();
        Ok(Self { first_outbox, first_report, others, denied, stranded_events, problems })
    }

    pub(super) fn most_urgent(&self) -> Option<Code> {
        self.problems.first().map(|problem| problem.code)
    }

    pub(super) fn text(&self) -> String {
        let unchecked: Vec<String> = self.denied.iter().map(|section| section.outbox.name.clone()).collect();
        let mut text = headline::text(&self.problems, &unchecked);
        text += &details::text(&self.first_report, self.first_outbox);

        for section in self.others.iter().chain(&self.denied) {
            text += &section.text();
        }
        if let Some(problem) = &self.stranded_events {
            text += &warning_text(problem);
        }
        text
    }

    pub(super) fn into_json(self) -> Json {
        let mut json = Json { first: self.first_report, queues: Vec::new(), consumers: Vec::new() };
        json.first.status.problems = self.problems;

        for Section { outbox, result } in self.others.into_iter().chain(self.denied) {
            if outbox.is_queue() {
                json.queues.push(result);
            } else {
                json.consumers.push(result);
            }
        }
        json
    }
}

impl Section {
    /// Returns `None` for a former queue, or a recorded consumer without a relay, that is empty and so gets no section.
    async fn read(settings: &Settings, outbox: &Outbox) -> Option<Self> {
        let outcome = match read_report(settings, outbox).await {
            // A recorded consumer may have been removed, so it needs no relay. Its waiting events count as stranded.
            Ok(report) if outbox.is_recorded_consumer() => {
                let report = without_problem(report, Code::NoRelay);
                let has_relay = report.status.owners.iter().any(|owner| owner.relay_id.is_some());
                if !has_relay && is_empty(&report) && report.status.problems.is_empty() {
                    return None;
                }
                Ok(report)
            }
            Ok(report) if !outbox.is_former_queue() => Ok(report),
            Ok(report) if is_empty(&report) => return None,
            // A former queue needs no relay of its own. The relays that used to fill it report what is left in it.
            Ok(report) => Ok(without_problem(report, Code::NoRelay)),
            Err(error) => Err(outbox.complete_commands(&error.message())),
        };

        Some(Self { outbox: outbox.clone(), result: OutboxResult::new(&outbox.name, outcome) })
    }

    fn of_denied(outbox: Outbox) -> Self {
        Self { result: OutboxResult::new(&outbox.name, Err(describe_denial(&outbox))), outbox }
    }

    fn problems(&self) -> Vec<Problem> {
        let mut problems = scoped_problems(&self.result);

        // A recorded consumer's own program migrates it, and may be of an older version. Its health is then unknown.
        if self.outbox.is_recorded_consumer() && self.result.outcome().is_err() {
            for problem in &mut problems {
                problem.code = Code::Stale;
            }
        }
        problems
    }

    fn text(&self) -> String {
        let name = &self.outbox.name;
        let heading = line(self.outbox.noun(), &format!("{name}; commands act on it with --outbox {name}"));
        let body = match self.result.outcome() {
            Ok(report) => details::text(report, &self.outbox),
            Err(error) => line("error", &one_line(error)),
        };
        format!("\n{heading}{body}")
    }
}

async fn read_report(settings: &Settings, outbox: &Outbox) -> Result<Report, CommandError> {
    if !outbox.is_recorded_consumer() {
        return Box::pin(report::read(for_admin::admin_with_relay_login(outbox), settings, outbox)).await;
    }

    // The relay's login needs no access to a consumer that it does not run.
    let mut admin = for_admin::admin_for_operator(outbox);
    if !admin.setup().read_migrations().await?.is_current() {
        return Err(CommandError::Failed(CONSUMER_NOT_MIGRATED.to_owned()));
    }
    Box::pin(report::read(admin, settings, outbox)).await
}

const fn is_empty(report: &Report) -> bool {
    report.status.pending.rows == 0 && report.status.dead_letters.rows == 0
}

fn without_problem(mut report: Report, code: Code) -> Report {
    report.status.problems.retain(|problem| problem.code != code);
    report
}

/// The problem if the queues cannot be listed. `Stale` is the code for any health that is unknown.
fn unknown_health_of_queues(error: &str) -> Problem {
    Problem::new(Code::Stale, format!("cannot list the queues: {error}"))
}

/// Returns a problem if events wait in the schema of a consumer that is not in this configuration and does not run.
///
/// Running consumers look for such events too, so the problem may be among the `known` ones already. This search is
/// only an extra, so it returns `None` if it fails.
async fn check_unconfigured_consumers(selection: &Selection<'_>, known: &[Problem]) -> Option<Problem> {
    // With `--outbox`, the user has asked about that outbox alone.
    if selection.is_single() || known.iter().any(|problem| problem.code == Code::OutboxStranded) {
        return None;
    }

    let mut admin = for_admin::admin_with_relay_login(selection.default_outbox());
    let mut consumer_schemas = admin.queues().list_consumer_schemas().await.ok()?;
    consumer_schemas.retain(|schema| !selection.settings.has_outbox_in(schema));

    stranded::find_stranded(admin.connect().await.ok()?, &consumer_schemas).await
}

/// The text for a problem that belongs to no section.
fn warning_text(problem: &Problem) -> String {
    let warning = line("warning", &one_line(&problem.to_string()));
    let remedy = line("  remedy", &problem.remedy());
    format!("\n{warning}{remedy}")
}

fn line(label: &str, value: &str) -> String {
    format!("{label:<LABEL_WIDTH$}{value}\n")
}
