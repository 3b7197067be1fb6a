//! The `status` command, which shows the backlog, the relays and the problems of the selected outboxes.
//!
//! It has two layouts, which both start with a headline that names the most urgent problem:
//!
//! - Usually it prints a section per outbox: first the application's own, then the *queue* of each destination with
//!   `queue = true` and the outbox of each consumer.
//! - For the many outboxes of `[outboxes]`, the *tenants*, it prints a table with a line for each.

mod details;
mod headline;
mod report;
mod table;

use serde::Serialize;
use serde_json::json;

use self::details::LABEL_WIDTH;
use self::report::Report;
use crate::admin::escape::one_line;
use crate::admin::failure::CommandError;
use crate::cli::each::{OutboxResult, run_on_each};
use crate::cli::print::output::{Output, print_report};
use crate::cli::selection::Selection;
use crate::cli::settings::{Outbox, Settings, for_admin};
use crate::problems::{Code, Problem, Severity, rules};
use crate::source::stranded::find_stranded;

// The exit codes of a Nagios plugin.
const EXIT_WARNING: u8 = 1;
const EXIT_CRITICAL: u8 = 2;
const EXIT_UNKNOWN: u8 = 3;

/// Prints the status. With `--exit-code`, the most urgent problem sets the exit code, as for a Nagios plugin.
pub(crate) async fn run(selection: &Selection<'_>, sets_exit_code: bool, output: Output) -> Result<(), CommandError> {
    // Here and below, `Box::pin` keeps a large future off the stack.
    let most_urgent = if selection.is_all_tenants() {
        Box::pin(print_tenants(selection, output)).await
    } else {
        Box::pin(print_sections(selection, output)).await
    };
    if !sets_exit_code {
        return most_urgent.map(drop);
    }

    match most_urgent {
        Ok(Some(code)) => fail_by_severity(code),
        Ok(None) => Ok(()),
        Err(CommandError::Failed(text)) => Err(CommandError::Unhealthy(EXIT_UNKNOWN, text)),
        // Invalid usage or configuration has the same exit code as in every other command.
        Err(error) => Err(error),
    }
}

fn fail_by_severity(code: Code) -> Result<(), CommandError> {
    let exit_code = match code.severity() {
        Severity::Info => return Ok(()),
        Severity::Warning => EXIT_WARNING,
        Severity::Error => EXIT_CRITICAL,
    };
    Err(CommandError::Unhealthy(exit_code, format!("the most urgent problem is {}", code.as_str())))
}

/// Prints a section per outbox, and returns the code of the most urgent problem.
async fn print_sections(selection: &Selection<'_>, output: Output) -> Result<Option<Code>, CommandError> {
    let first_report = read_outbox(selection.settings, selection.first()).await?;
    let mut text = details::text(&first_report, selection.first());
    let mut overview = Overview { first: first_report, queues: Vec::new(), consumers: Vec::new() };

    // If the queues cannot be listed, their health is unknown. `Code::Stale` stands for that.
    let discovered = selection.discover().await;
    for error in &discovered.errors {
        overview.problems_mut().push(Problem::new(Code::Stale, format!("cannot list the queues: {error}")));
    }

    for outbox in discovered.others() {
        let mut read = read_outbox(selection.settings, outbox).await;
        if outbox.is_former_queue()
            && let Ok(Report { status, .. }) = &mut read
        {
            // A queue that is no longer used is shown only while it holds events.
            if status.pending.rows == 0 && status.dead_letters.rows == 0 {
                continue;
            }
            // It needs no relay of its own. The relays that used to fill it report what is left in it.
            status.problems.retain(|problem| problem.code != Code::NoRelay);
        }

        let result = OutboxResult::new(&outbox.name, read.map_err(|error| error.message()));
        text += &queue_or_consumer_section(outbox, &result);
        overview.add(outbox, result);
    }

    if let Some(problem) = Box::pin(find_stranded_events(selection, overview.problems())).await {
        text += &warning_section(&problem);
        overview.problems_mut().push(problem);
    }

    rules::sort(overview.problems_mut());
    print_report(output, &(headline::text(overview.problems()) + &text), &overview)?;
    Ok(overview.problems().first().map(|problem| problem.code))
}

async fn read_outbox(settings: &Settings, outbox: &Outbox) -> Result<Report, CommandError> {
    Box::pin(report::read(for_admin::service_as_relay(outbox), settings, outbox)).await
}

fn queue_or_consumer_section(outbox: &Outbox, result: &OutboxResult<Report>) -> String {
    let name = &outbox.name;
    let heading = line(outbox.noun(), &format!("{name}; commands act on it with --outbox {name}"));
    let body = match result.outcome() {
        Ok(report) => details::text(report, outbox),
        Err(error) => line("error", &one_line(error)),
    };
    format!("\n{heading}{body}")
}

/// The text for a problem that belongs to none of the listed outboxes.
fn warning_section(problem: &Problem) -> String {
    let warning = line("warning", &one_line(&problem.to_string()));
    let remedy = line("  remedy", &problem.remedy());
    format!("\n{warning}{remedy}")
}

fn line(label: &str, value: &str) -> String {
    format!("{label:<LABEL_WIDTH$}{value}\n")
}

/// The JSON form of the sections.
#[derive(Serialize)]
struct Overview {
    /// The first outbox. Its list of problems also gets those of the others, so that a monitor needs to read only one.
    #[serde(flatten)]
    first: Report,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    queues: Vec<OutboxResult<Report>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    consumers: Vec<OutboxResult<Report>>,
}

impl Overview {
    fn problems(&self) -> &[Problem] {
        &self.first.status.problems
    }

    const fn problems_mut(&mut self) -> &mut Vec<Problem> {
        &mut self.first.status.problems
    }

    fn add(&mut self, outbox: &Outbox, result: OutboxResult<Report>) {
        self.problems_mut().extend(scoped_problems(&result));
        if outbox.is_queue() {
            self.queues.push(result);
        } else {
            self.consumers.push(result);
        }
    }
}

/// Returns a problem if events wait in the schema of a consumer that is not in this configuration and does not run.
///
/// Running consumers look for such events too, so the problem may be among the `known` ones already. This search is
/// only an extra, so it returns `None` if it fails.
async fn find_stranded_events(selection: &Selection<'_>, known: &[Problem]) -> Option<Problem> {
    // With `--outbox`, the user has asked about that outbox alone.
    if selection.is_single() || known.iter().any(|problem| problem.code == Code::OutboxStranded) {
        return None;
    }

    let mut admin = for_admin::service_as_relay(selection.first());
    let mut consumer_schemas = admin.local_queues().await.ok()?;
    consumer_schemas.retain(|schema| selection.configured().iter().all(|outbox| outbox.schema() != schema));

    find_stranded(admin.connect().await.ok()?, &consumer_schemas).await
}

/// Prints a line per tenant, and returns the code of the most urgent problem. Fails after printing if a tenant could
/// not be discovered or read.
async fn print_tenants(selection: &Selection<'_>, output: Output) -> Result<Option<Code>, CommandError> {
    let discovered = selection.discover().await;
    let mut results = run_on_each(&discovered, async |outbox| read_tenant(selection.settings, outbox).await).await;
    table::sort_worst_first(&mut results.items);

    // The text is based on the problems of discovery and of every tenant.
    let mut all_problems = results.problems.clone();
    all_problems.extend(results.items.iter().flat_map(scoped_problems));
    rules::sort(&mut all_problems);
    let text = headline::text(&all_problems) + &table::text(&results.items, &all_problems);

    // In the JSON output, each tenant lists its own problems. One that cannot be read has no such list, so its error
    // joins the problems of discovery at the top level.
    let unreadable = results.items.iter().filter(|item| item.outcome().is_err());
    results.problems.extend(unreadable.flat_map(scoped_problems));
    print_report(output, &text, &json!(results))?;

    results.ensure_success()?;
    Ok(all_problems.first().map(|problem| problem.code))
}

async fn read_tenant(settings: &Settings, outbox: &Outbox) -> Result<Report, CommandError> {
    let mut admin = for_admin::service_as_relay(outbox);
    if !admin.migrations().await?.is_current() {
        let problem = "the schema is missing or not migrated; run `outbox-relay migrate up`";
        return Err(CommandError::Failed(problem.to_owned()));
    }

    Box::pin(report::read(admin, settings, outbox)).await
}

/// Returns an outbox's problems, or its error as a problem, each with the outbox's name in its scope.
fn scoped_problems(item: &OutboxResult<Report>) -> Vec<Problem> {
    let mut problems = match item.outcome() {
        Ok(report) => report.status.problems.clone(),
        Err(error) => vec![Problem::new(Code::DatabaseError, error)],
    };

    for problem in &mut problems {
        problem.scope.outbox = Some(item.outbox.clone());
    }
    problems
}
